// Checks Mintmark's audit log with torchwood, an implementation of C2SP's transparency logs that others wrote:
//
//	tlog leaves PLACE KEY        every leaf, at a URL or in a folder
//	tlog hashes PLACE KEY        the same where only hashes are shown
//	tlog extends OLD PLACE KEY   that the log goes on from the checkpoint in a file
//	tlog proof FILE KEY          a proof that has its leaf in the extra data
//	tlog cosigned FILE POLICY    that a checkpoint satisfies the policy in a file
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"

	"filippo.io/torchwood"
	"golang.org/x/mod/sumdb/note"
	"golang.org/x/mod/sumdb/tlog"
)

type place struct {
	reader torchwood.TileReader
	policy torchwood.Policy
	tree   tlog.Tree
}

func main() {
	log.SetFlags(0)
	command, arguments := os.Args[1], os.Args[2:]
	if command == "cosigned" {
		policy := must(torchwood.ParsePolicy(read(arguments[1])))
		fmt.Println(checkpoint(read(arguments[0]), policy).N)
		return
	}
	last := len(arguments) - 1
	policy := trust(arguments[last])
	switch command {
	case "leaves":
		log := open(arguments[0], policy)
		fmt.Println(log.countLeaves())
	case "hashes":
		log := open(arguments[0], policy)
		log.proveAll()
		fmt.Println(log.tree.N)
	case "extends":
		old := checkpoint(read(arguments[0]), policy)
		log := open(arguments[1], policy)
		proof := must(tlog.ProveTree(log.tree.N, old.N, log.hashes()))
		check(tlog.CheckTree(proof, log.tree.N, log.tree.Hash, old.N, old.Hash))
		fmt.Println(log.tree.N)
	case "proof":
		proof := read(arguments[0])
		leaf := must(torchwood.ProofExtraData(proof))
		check(torchwood.VerifyProof(policy, tlog.RecordHash(leaf), proof))
		fmt.Println(len(leaf))
	default:
		log.Fatalf("unknown command %q", command)
	}
}

func trust(key string) torchwood.Policy {
	verifier := must(note.NewVerifier(key))
	return torchwood.ThresholdPolicy(2, torchwood.SingleVerifierPolicy(verifier), torchwood.OriginPolicy(verifier.Name()))
}

func checkpoint(signed []byte, policy torchwood.Policy) tlog.Tree {
	checkpoint, _, err := torchwood.VerifyCheckpoint(signed, policy)
	check(err)
	return checkpoint.Tree
}

func open(where string, policy torchwood.Policy) place {
	var reader torchwood.TileReader
	if strings.HasPrefix(where, "http") {
		reader = must(torchwood.NewTileFetcher(where))
	} else {
		reader = must(torchwood.NewTileFS(os.DirFS(where)))
	}
	signed := must(reader.ReadEndpoint(context.Background(), "checkpoint"))
	return place{reader, policy, checkpoint(signed, policy)}
}

func (p place) hashes() tlog.HashReader {
	return torchwood.TileHashReaderWithContext(context.Background(), p.tree, p.reader)
}

func (p place) countLeaves() int64 {
	client := must(torchwood.NewClient(p.reader))
	var count int64
	for range client.AllEntries(context.Background(), p.tree, 0) {
		count++
	}
	check(client.Err())
	if count != p.tree.N {
		log.Fatalf("%d leaves of %d", count, p.tree.N)
	}
	return count
}

func (p place) proveAll() {
	for index := range p.tree.N {
		hash := must(p.hashes().ReadHashes([]int64{tlog.StoredHashIndex(0, index)}))[0]
		proof := must(tlog.ProveRecord(p.tree.N, index, p.hashes()))
		check(tlog.CheckRecord(proof, p.tree.N, p.tree.Hash, index, hash))
	}
}

func read(file string) []byte {
	return must(os.ReadFile(file))
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
