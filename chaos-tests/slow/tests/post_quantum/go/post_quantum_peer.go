// A go-spiffe workload that accepts every member of its trust domain. It prints its address, and then calls each address that
// it reads from standard input. One source serves all connections, so the workload must follow rotations.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
)

func main() {
	starting, stop := context.WithTimeout(context.Background(), time.Minute)
	defer stop()
	source, err := workloadapi.NewX509Source(starting)
	if err != nil {
		log.Fatal(err)
	}
	anyone := tlsconfig.AuthorizeAny()
	listener, err := tls.Listen("tcp", "127.0.0.1:0", tlsconfig.MTLSServerConfig(source, source, anyone))
	if err != nil {
		log.Fatal(err)
	}
	go http.Serve(listener, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintln(w, "hello over mTLS")
	}))
	fmt.Println(listener.Addr())

	transport := http.Transport{TLSClientConfig: tlsconfig.MTLSClientConfig(source, source, anyone), DisableKeepAlives: true}
	client := http.Client{Transport: &transport, Timeout: 30 * time.Second}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		fmt.Println(strings.Join(strings.Fields(call(&client, lines.Text())), " "))
	}
}

func call(client *http.Client, address string) string {
	response, err := client.Get("https://" + address)
	if err != nil {
		return err.Error()
	}
	defer response.Body.Close()
	body, _ := io.ReadAll(response.Body)
	return fmt.Sprint(string(body), response.TLS.CurveID)
}
