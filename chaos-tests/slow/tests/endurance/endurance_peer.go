// The go-spiffe workload of the endurance run, and the probes that time a withdrawal.
//
//	endurance_peer traffic NODE SPIFFE_ID ADDRESS RESULTS CONSUMER,NODE,ADDRESS...
//	endurance_peer stream | server ADDRESS SVID_DIR | client ADDRESS SVID_DIR
//
// A probe prints "ready" once it has seen its subject work, and then the Unix time in milliseconds at which it stopped working.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"math/rand"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/logger"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	callInterval  = 500 * time.Millisecond
	probeInterval = 50 * time.Millisecond
	// Shorter than the remaining lifetime of any SVID, so that an expiry is not mistaken for a withdrawal.
	probeLimit = 15 * time.Second
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	mode, args := os.Args[1], os.Args[2:]
	if mode == "traffic" {
		traffic(args[0], args[1], args[2], args[3], args[4:])
		return
	}
	time.AfterFunc(probeLimit, func() { os.Exit(1) })
	switch mode {
	case "stream":
		log.Fatal(workloadapi.WatchX509Context(context.Background(), &streamProbe{}))
	case "server", "client":
		probeHandshakes(args[0], args[1], mode == "server")
	}
}

// call makes a full handshake, and returns the server's certificate.
// It also sends a request, because a TLS 1.3 server rejects a client only after the client has finished its handshake.
func call(address string, config *tls.Config) (*x509.Certificate, error) {
	client := http.Client{
		Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true},
		Timeout:   10 * time.Second,
	}
	response, err := client.Get("https://" + address)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return nil, errors.New(response.Status)
	}
	return response.TLS.PeerCertificates[0], nil
}

// traffic serves mutual TLS, and calls the consumers on all other nodes in turn.
func traffic(node, id, address, resultsPath string, targets []string) {
	options := workloadapi.WithClientOptions(workloadapi.WithLogger(logger.Std))
	source := must(workloadapi.NewX509Source(context.Background(), options))
	peer := tlsconfig.AuthorizeID(spiffeid.RequireFromString(id))
	server := http.Server{
		Addr:      address,
		TLSConfig: tlsconfig.MTLSServerConfig(source, source, peer),
		Handler:   http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}),
	}
	go func() { log.Fatal(server.ListenAndServeTLS("", "")) }()
	results := json.NewEncoder(must(os.OpenFile(resultsPath, os.O_WRONLY|os.O_APPEND, 0)))
	for turn := rand.Intn(len(targets)); ; turn++ {
		target := strings.Split(targets[turn%len(targets)], ",")
		if target[1] == node {
			continue
		}
		certificate, err := call(target[2], tlsconfig.MTLSClientConfig(source, source, peer))
		result := map[string]any{"at_ms": time.Now().UnixMilli(), "client": node, "consumer": target[0], "server": target[1]}
		if err != nil {
			result["error"] = err.Error()
		} else {
			result["authority"] = hex.EncodeToString(certificate.AuthorityKeyId)
			result["remaining_ms"] = time.Until(certificate.NotAfter).Milliseconds()
		}
		if err := results.Encode(result); err != nil {
			log.Fatal(err)
		}
		time.Sleep(callInterval)
	}
}

// probeHandshakes calls with a fixed SVID. Without verifyServer, only a rejection of that SVID ends the probe.
func probeHandshakes(address, directory string, verifyServer bool) {
	svid := must(x509svid.Load(directory+"/svid.pem", directory+"/svid.key"))
	bundle := must(x509bundle.Load(svid.ID.TrustDomain(), directory+"/bundle.pem"))
	config := tlsconfig.MTLSClientConfig(svid, bundle, tlsconfig.AuthorizeID(svid.ID))
	if !verifyServer {
		config.VerifyPeerCertificate = nil
	}
	poll(func() error {
		_, err := call(address, config)
		if time.Now().After(svid.Certificates[0].NotAfter) {
			log.Fatal("the probe's SVID has expired")
		}
		return err
	})
}

func poll(check func() error) {
	if err := check(); err != nil {
		log.Fatal(err)
	}
	fmt.Println("ready")
	for check() == nil {
		time.Sleep(probeInterval)
	}
	reportWithdrawal()
}

func reportWithdrawal() {
	fmt.Println(time.Now().UnixMilli())
	os.Exit(0)
}

// streamProbe waits for PermissionDenied. After any other error, a workload keeps its SVID.
type streamProbe struct{ ready bool }

func (probe *streamProbe) OnX509ContextUpdate(*workloadapi.X509Context) {
	if !probe.ready {
		probe.ready = true
		fmt.Println("ready")
	}
}

func (probe *streamProbe) OnX509ContextWatchError(err error) {
	if status.Code(err) == codes.PermissionDenied {
		reportWithdrawal()
	}
}
