// One load that strains a server's memory or exceeds its throughput, or the quiet client beside it.
//
// The program prints a line when it is ready, starts at the first line on standard input, and prints its result as
// JSON. The quiet client runs until the second line.
package main

import (
	"bufio"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	v3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

var (
	endpoint = flag.String("endpoint", "127.0.0.1:2379", "the server")
	cacert   = flag.String("cacert", "", "CA bundle")
	cert     = flag.String("cert", "", "client certificate; %d stands for the number of the client")
	certKey  = flag.String("key", "", "private key of the client certificate, named likewise")
	load     = flag.String("load", "", "name of the load")
	prefix   = flag.String("prefix", "/load/", "prefix of the keys")
	keys     = flag.Int("keys", 1, "number of keys")
	size     = flag.Int("size", 1000, "bytes of a value")
	clients  = flag.Int("clients", 1, "connections")
	inFlight = flag.Int("in-flight", 1, "concurrent calls of a connection")
	duration = flag.Duration("duration", 0, "how long calls are repeated")
	timeout  = flag.Duration("timeout", 20*time.Second, "deadline of a call")
	readRate = flag.Float64("read-rate", 0, "bytes per second that a client reads; 0: unlimited")
	asJSON   = flag.Bool("json", false, "list through the JSON gateway")
	call     = flag.String("call", "put", "for the load `arrivals`: put, list or lock")
	rounds   = flag.Int("rounds", 1, "for the load `arrivals`: how often the peak and the overload are measured")
	stdin    = bufio.NewScanner(os.Stdin)
)

var loads = map[string]func(){
	"fill": fill, "puts": puts, "quiet": quiet, "arrivals": arrivals,
	"lists": lists, "delete": deleteWatched, "stalled": stalledWatchers,
}

var result = struct {
	sync.Mutex
	Numbers map[string]float64 `json:"numbers"`
	Errors  map[string]int     `json:"errors"`
}{Numbers: map[string]float64{}, Errors: map[string]int{}}

// count records the outcome of one call.
func count(err error) {
	result.Lock()
	defer result.Unlock()
	if err == nil {
		result.Numbers["completed"]++
	} else {
		result.Numbers["failed"]++
		text := strings.TrimPrefix(err.Error(), "rpc error: ")
		result.Errors[text[:min(len(text), 90)]]++
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func tlsConfig(client int) *tls.Config {
	numbered := func(path string) string { return strings.ReplaceAll(path, "%d", fmt.Sprint(client)) }
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(*cacert)))
	pair := must(tls.LoadX509KeyPair(numbered(*cert), numbered(*certKey)))
	return &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{pair}}
}

func connect(client int) *v3.Client {
	return must(v3.New(v3.Config{Endpoints: []string{"https://" + *endpoint}, TLS: tlsConfig(client), Logger: zap.NewNop()}))
}

func awaitStart() {
	fmt.Println("ready")
	stdin.Scan()
}

func concurrently(number int, work func(int)) {
	var group sync.WaitGroup
	for i := range number {
		group.Go(func() { work(i) })
	}
	group.Wait()
}

func main() {
	flag.Parse()
	run, isKnown := loads[*load]
	if !isKnown {
		log.Fatal("unknown load ", *load)
	}
	run()
	result.Lock()
	fmt.Println(string(must(json.Marshal(&result))))
}
