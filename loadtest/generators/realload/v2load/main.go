// Command v2load loads the v2 HTTP API, checks every response, and prints the operations per second.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

var (
	endpoints = flag.String("endpoints", "", "comma-separated URLs")
	shape     = flag.String("shape", "set", "set, get or watch")
	clients   = flag.Int("clients", 64, "connections")
	count     = flag.Int("count", 10000, "requests, or writes that all watchers receive")
	keys      = flag.Int("keys", 1000, "keys, in directories of 1000")
	size      = flag.Int("size", 256, "bytes of a value")
	user      = flag.String("user", "", "NAME:PASSWORD")
	caFile    = flag.String("cacert", "", "CA bundle")
	certFile  = flag.String("cert", "", "client certificate")
	keyFile   = flag.String("key", "", "its key")

	value string
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// client has one connection.
type client struct {
	http.Client
	url string
}

func newClient(number int, config *tls.Config) *client {
	urls := strings.Split(*endpoints, ",")
	transport := &http.Transport{TLSClientConfig: config, DisableCompression: true}
	c := &client{http.Client{Transport: transport, Timeout: time.Minute}, urls[number%len(urls)] + "/v2/keys"}
	response := c.send("HEAD", "", "")
	check(response.Body.Close())
	return c
}

// send returns when the headers have arrived.
func (c *client) send(method, path, form string) *http.Response {
	request, err := http.NewRequest(method, c.url+path, strings.NewReader(form))
	check(err)
	if form != "" {
		request.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	}
	if name, password, ok := strings.Cut(*user, ":"); ok {
		request.SetBasicAuth(name, password)
	}
	response, err := c.Do(request)
	check(err)
	return response
}

// read returns the node's index.
func read(response *http.Response, wanted string) uint64 {
	body, err := io.ReadAll(response.Body)
	check(err)
	check(response.Body.Close())
	var event struct {
		Node struct {
			Value         string
			ModifiedIndex uint64
		}
	}
	if json.Unmarshal(body, &event) != nil || event.Node.Value != wanted {
		log.Fatalf("unexpected response: %s %s", response.Status, body)
	}
	return event.Node.ModifiedIndex
}

func requests(all []*client) int {
	var next atomic.Int64
	var done sync.WaitGroup
	for _, c := range all {
		done.Go(func() {
			for n := int(next.Add(1)); n <= *count; n = int(next.Add(1)) {
				path := fmt.Sprintf("/bench/%d/%d", n%*keys/1000, n%*keys)
				if *shape == "set" {
					read(c.send("PUT", path, "value="+value), value)
				} else {
					read(c.send("GET", path, ""), value)
				}
			}
		})
	}
	done.Wait()
	return *count
}

// watches writes a key whenever all clients wait for it.
func watches(writer *client, all []*client) int {
	index := read(writer.send("PUT", "/watched", "value=start"), "start")
	for round := range *count {
		wanted := fmt.Sprint(value, round)
		var waiting, done sync.WaitGroup
		waiting.Add(len(all))
		for _, c := range all {
			done.Go(func() {
				response := c.send("GET", fmt.Sprintf("/watched?wait=true&waitIndex=%d", index+1), "")
				waiting.Done()
				read(response, wanted)
			})
		}
		waiting.Wait()
		written := read(writer.send("PUT", "/watched", "value="+wanted), wanted)
		done.Wait()
		index = written
	}
	return *count * len(all)
}

func main() {
	flag.Parse()
	value = strings.Repeat("v", *size)
	var config *tls.Config
	if *caFile != "" {
		pem, err := os.ReadFile(*caFile)
		check(err)
		pair, err := tls.LoadX509KeyPair(*certFile, *keyFile)
		check(err)
		config = &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{pair}}
		config.RootCAs.AppendCertsFromPEM(pem)
	}
	all := make([]*client, *clients+1)
	for number := range all {
		all[number] = newClient(number, config)
	}
	began, operations := time.Now(), 0
	if *shape == "watch" {
		operations = watches(all[0], all[1:])
	} else {
		operations = requests(all[1:])
	}
	fmt.Println(float64(operations) / time.Since(began).Seconds())
}
