// Parses each line of a file as a hex-encoded X.509 bundle, as go-spiffe does for the Workload API, and prints "ok" or
// the error.
package main

import (
	"bufio"
	"encoding/hex"
	"fmt"
	"log"
	"os"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

func main() {
	file, err := os.Open(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	output := bufio.NewWriter(os.Stdout)
	defer output.Flush()
	domain := spiffeid.RequireTrustDomainFromString("partner.test")
	for lines := bufio.NewScanner(file); lines.Scan(); {
		der, err := hex.DecodeString(lines.Text())
		if err != nil {
			log.Fatal(err)
		}
		if _, err := x509bundle.ParseRaw(domain, der); err != nil {
			fmt.Fprintf(output, "%q\n", err)
		} else {
			fmt.Fprintln(output, "ok")
		}
	}
}
