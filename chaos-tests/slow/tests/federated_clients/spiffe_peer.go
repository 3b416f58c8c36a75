// A server or a client with go-spiffe, whose only peer may be of another trust domain.
//
// usage: spiffe_peer serve|call ADDRESS SPIFFE_ID
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
)

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: spiffe_peer serve|call ADDRESS SPIFFE_ID")
	}
	address, peer := os.Args[2], tlsconfig.AuthorizeID(spiffeid.RequireFromString(os.Args[3]))
	starting, stop := context.WithTimeout(context.Background(), time.Minute)
	defer stop()
	source, err := workloadapi.NewX509Source(starting)
	if err != nil {
		log.Fatal(err)
	}
	if os.Args[1] == "serve" {
		log.Fatal(serve(address, source, peer))
	}
	if err := call(address, source, peer); err != nil {
		log.Fatal(err)
	}
}

func serve(address string, source *workloadapi.X509Source, peer tlsconfig.Authorizer) error {
	server := http.Server{
		Addr:              address,
		TLSConfig:         tlsconfig.MTLSServerConfig(source, source, peer),
		ReadHeaderTimeout: 10 * time.Second,
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			fmt.Fprintf(w, "hello, %s\n", r.TLS.PeerCertificates[0].URIs[0])
		}),
	}
	return server.ListenAndServeTLS("", "")
}

func call(address string, source *workloadapi.X509Source, peer tlsconfig.Authorizer) error {
	client := http.Client{
		Transport: &http.Transport{TLSClientConfig: tlsconfig.MTLSClientConfig(source, source, peer)},
		Timeout:   10 * time.Second,
	}
	answer, err := client.Get("https://" + address)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	_, err = io.Copy(os.Stdout, answer.Body)
	return err
}
