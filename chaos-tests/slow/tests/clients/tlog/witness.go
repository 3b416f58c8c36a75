//go:build witness

// Names the commands of torchwood's witness, so that this module has what they need.
package main

import (
	_ "filippo.io/torchwood/cmd/litewitness"
	_ "filippo.io/torchwood/cmd/witnessctl"
)
