// One load of `make overload`, or the quiet client beside it.
//
// The program prints a line when it is ready, starts at the first line on standard input, and prints its result as
// JSON after the second. Until then its connections stay open, and the quiet client runs.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"net"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	v3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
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
	call     = flag.String("call", "put", "put, list or lock; for the load `arrivals` also mutex; for `ordinary` also newest, watch or reconnect; see also the load `single`")
	rounds   = flag.Int("rounds", 1, "for the load `arrivals`: how often the peak and the overload are measured")
	user     = flag.String("user", "", "NAME:PASSWORD")
	stdin    = bufio.NewScanner(os.Stdin)
)

// The flags of the load `ordinary`.
var (
	repeats   = flag.Int("repeats", 1, "calls of each concurrent worker")
	rate      = flag.Float64("rate", 0, "calls that start per second; 0: unlimited")
	watches   = flag.Int("watches", 0, "watches of each client on its own keys")
	writeRate = flag.Float64("write-rate", 0, "bytes per second that a client writes; 0: unlimited")
	tracing   = flag.Bool("tracing", false, "send a new traceparent header with each call")
)

var startedAt time.Time

var loads = map[string]func(){
	"fill": fill, "puts": puts, "quiet": quiet, "arrivals": arrivals, "crowd": crowd,
	"lists": lists, "delete": deleteWatched, "stalled": stalledWatchers, "stopped": stoppedWatchers, "ordinary": ordinary,
	"single": single,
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

func connect(client int) *v3.Client { return connectWith(client, new(atomic.Pointer[net.Conn])) }

// connectWith keeps the client's newest connection in `current`.
func connectWith(client int, current *atomic.Pointer[net.Conn]) *v3.Client {
	config := v3.Config{Endpoints: []string{"https://" + *endpoint}, TLS: tlsConfig(client), Logger: zap.NewNop(), MaxCallSendMsgSize: 64 << 20}
	config.Username, config.Password, _ = strings.Cut(*user, ":")
	config.DialOptions = []grpc.DialOption{grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := dial(ctx, "tcp", address)
		if err == nil {
			current.Store(&conn)
		}
		return conn, err
	})}
	return must(v3.New(config))
}

func awaitStart() {
	fmt.Println("ready")
	stdin.Scan()
	startedAt = time.Now()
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
	seconds := time.Since(startedAt).Seconds()
	stdin.Scan()
	result.Lock()
	result.Numbers["seconds"] = seconds
	fmt.Println(string(must(json.Marshal(&result))))
}
