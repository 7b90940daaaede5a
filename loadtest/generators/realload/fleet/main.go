// A fleet of agents, as in service discovery: each has its own connection and lease, lists a prefix and then watches it.
//
// It executes one command per line of standard input, and prints one line of JSON for each:
//
//	join RATE         starts the agents, RATE per second or, with 0, all at once
//	write COUNT MS    makes COUNT puts under the prefix, MS apart
//	disconnect        closes the agents' sockets
//	probe             puts a key outside the prefix every 10 ms, until the next report
//	await NUMBER      waits until every agent has seen the write with this number, or for the deadline
//	intrude           each agent tries to change the next one's key and to revoke its lease
//	count             counts the agents' keys, which their leases hold
//	report            prints and resets the counters
//
// Several processes can share a fleet, but only one may write.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand"
	"net"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	v3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

const (
	prefix      = "/services/"
	stampBytes  = 40
	callTimeout = 20 * time.Second
)

var (
	endpoints = flag.String("endpoints", "", "where the agents connect, comma-separated; each uses one")
	writerAt  = flag.String("writer", "", "where the writer connects, comma-separated")
	caFile    = flag.String("cacert", "", "CA bundle")
	certFile  = flag.String("cert", "", "client certificate")
	keyFile   = flag.String("key", "", "its key")
	certDir   = flag.String("certificates", "", "directory with agent-N.pem and agent-N.key, instead of -cert and -key")
	user      = flag.String("user", "", "user of the agents and the writer")
	password  = flag.String("password", "", "its password")
	first     = flag.Int("first", 0, "number of this process's first agent")
	count     = flag.Int("agents", 0, "agents in this process")
	keys      = flag.Int("keys", 200, "objects under the prefix")
	size      = flag.Int("size", 1000, "bytes of an object")
	ttl       = flag.Int64("ttl", 30, "TTL of each agent's lease, in seconds")
	lean      = flag.Bool("lean", false, "use less CPU and memory per agent, for fleets that would saturate the machine")
	deadline  = flag.Duration("deadline", 2*time.Minute, "limit of await")

	ctx       = context.Background()
	seen      []atomic.Int64 // by agent: the number of the last write that it has seen
	sockets   []atomic.Pointer[net.Conn]
	agents    []atomic.Pointer[registration]
	tlsConfig *tls.Config
	written   int64
	probing   atomic.Bool
	prober    sync.WaitGroup

	wrongEvents, relists, lostLeases, failedCalls atomic.Int64

	timingLock sync.Mutex
	delays     []time.Duration
	slowestPut time.Duration
)

type registration struct {
	db    *v3.Client
	key   string
	lease v3.LeaseID
}

func loadTLS(certFile, keyFile string) *tls.Config {
	config, err := transport.TLSInfo{CertFile: certFile, KeyFile: keyFile, TrustedCAFile: *caFile}.ClientConfig()
	if err != nil {
		log.Fatal(err)
	}
	if *lean { // otherwise each handshake reads the files again
		certificate, err := config.GetClientCertificate(nil)
		if err != nil {
			log.Fatal(err)
		}
		config.Certificates, config.GetClientCertificate = []tls.Certificate{*certificate}, nil
	}
	return config
}

func connect(addresses []string, tlsConfig *tls.Config, options ...grpc.DialOption) *v3.Client {
	if *lean {
		options = append(options, grpc.WithReadBufferSize(2048), grpc.WithWriteBufferSize(2048))
	}
	config := v3.Config{
		Endpoints: addresses, TLS: tlsConfig, Username: *user, Password: *password, DialTimeout: callTimeout,
		Logger: zap.NewNop(), DialOptions: options,
	}
	return retry(func(context.Context) (*v3.Client, error) { return v3.New(config) })
}

// retry repeats a call with a timeout and jitter, as an agent does, and counts the failures.
func retry[T any](call func(context.Context) (T, error)) T {
	for {
		limited, cancel := context.WithTimeout(ctx, callTimeout)
		value, err := call(limited)
		cancel()
		if err == nil {
			return value
		}
		if failedCalls.Add(1) == 1 {
			log.Print("first failed call of this step: ", err)
		}
		time.Sleep(time.Duration(500+rand.Intn(1000)) * time.Millisecond)
	}
}

func stamp(value []byte) (number, sentAt int64) {
	fmt.Sscan(string(value[:stampBytes]), &number, &sentAt)
	return
}

func agent(i int) {
	all := strings.Split(*endpoints, ",")
	name, ownTLS := fmt.Sprint("agent-", *first+i), tlsConfig
	if *certDir != "" {
		stem := filepath.Join(*certDir, name)
		ownTLS = loadTLS(stem+".pem", stem+".key")
	}
	db := connect([]string{all[i%len(all)]}, ownTLS, grpc.WithContextDialer(func(c context.Context, address string) (net.Conn, error) {
		socket, err := new(net.Dialer).DialContext(c, "tcp", address)
		if err == nil {
			sockets[i].Store(&socket)
		}
		return socket, err
	}))
	key := "/agents/" + name + "/state"
	agents[i].Store(&registration{db, key, register(db, key)})
	for ; ; relists.Add(1) {
		listAndWatch(db, i)
		time.Sleep(time.Duration(rand.Intn(1000)) * time.Millisecond)
	}
}

func register(db *v3.Client, key string) v3.LeaseID {
	id := retry(func(c context.Context) (*v3.LeaseGrantResponse, error) { return db.Grant(c, *ttl) }).ID
	retry(func(c context.Context) (*v3.PutResponse, error) {
		response, err := db.Put(c, key, "up", v3.WithLease(id))
		if err != nil && strings.Contains(err.Error(), "lease not found") {
			err = nil // the keep-alive counts it
		}
		return response, err
	})
	go func() {
		if *lean {
			renewUntilLost(db, id)
		} else if renewals, err := db.KeepAlive(ctx, id); err == nil {
			for range renewals {
			}
		}
		lostLeases.Add(1)
	}()
	return id
}

// intrude counts the calls that end with anything but a denial.
func intrude() (admitted int) {
	for i := range agents {
		db, victim := agents[i].Load().db, agents[(i+1)%len(agents)].Load()
		_, putErr := db.Put(ctx, victim.key, "forged")
		_, deleteErr := db.Delete(ctx, victim.key)
		_, revokeErr := db.Revoke(ctx, victim.lease)
		for _, err := range []error{putErr, deleteErr, revokeErr} {
			if len(agents) > 1 && err != rpctypes.ErrPermissionDenied {
				admitted++
			}
		}
	}
	return
}

// renewUntilLost sends what the client's KeepAlive sends, without its timers, which wake three times a second.
func renewUntilLost(db *v3.Client, id v3.LeaseID) {
	for ; ; time.Sleep(500 * time.Millisecond) {
		stream, err := pb.NewLeaseClient(db.ActiveConnection()).LeaseKeepAlive(ctx, grpc.WaitForReady(true))
		for delay := time.Duration(0); err == nil; delay = time.Duration(*ttl) * time.Second / 3 {
			timer := time.AfterFunc(delay, func() { stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(id)}) }) // Recv reports its error
			var response *pb.LeaseKeepAliveResponse
			if response, err = stream.Recv(); err == nil && response.TTL <= 0 {
				return
			}
			timer.Stop()
		}
	}
}

// listAndWatch checks that every write arrives once and in order. It returns when the watch is cancelled.
func listAndWatch(db *v3.Client, i int) {
	list := retry(func(c context.Context) (*v3.GetResponse, error) { return db.Get(c, prefix, v3.WithPrefix()) })
	last, revision := int64(0), list.Header.Revision
	for _, kv := range list.Kvs {
		number, _ := stamp(kv.Value)
		last = max(last, number)
	}
	for response := range db.Watch(v3.WithRequireLeader(ctx), prefix, v3.WithPrefix(), v3.WithRev(revision+1), v3.WithCreatedNotify()) {
		for _, event := range response.Events {
			number, sentAt := stamp(event.Kv.Value)
			// A retried put may be applied twice, but then has a new revision.
			if event.Kv.ModRevision <= revision || (number != last+1 && number != last) {
				wrongEvents.Add(1)
			}
			last, revision = number, event.Kv.ModRevision
			if i%16 == 0 {
				timingLock.Lock()
				delays = append(delays, time.Since(time.Unix(0, sentAt)))
				timingLock.Unlock()
			}
		}
		if response.Err() == nil {
			seen[i].Store(last)
		}
	}
}

func timedPut(db *v3.Client, key, value string) {
	began := time.Now()
	retry(func(c context.Context) (*v3.PutResponse, error) { return db.Put(c, key, value) })
	timingLock.Lock()
	slowestPut = max(slowestPut, time.Since(began))
	timingLock.Unlock()
}

func paced(count int, interval time.Duration, action func(n int)) {
	began := time.Now()
	for n := range count {
		time.Sleep(time.Until(began.Add(time.Duration(n) * interval)))
		action(n)
	}
}

func behind(number int64) (late int) {
	for i := range seen {
		if seen[i].Load() < number {
			late++
		}
	}
	return
}

func report() map[string]float64 {
	probing.Store(false)
	prober.Wait()
	timingLock.Lock()
	defer timingLock.Unlock()
	result := map[string]float64{
		"wrong_events": float64(wrongEvents.Swap(0)), "relists": float64(relists.Swap(0)),
		"lost_leases": float64(lostLeases.Swap(0)), "failed_calls": float64(failedCalls.Swap(0)),
		"slowest_put_ms": slowestPut.Seconds() * 1e3, "delivery_p99_ms": 0,
	}
	if slices.Sort(delays); len(delays) > 0 {
		result["delivery_p99_ms"] = delays[len(delays)*99/100].Seconds() * 1e3
	}
	delays, slowestPut = nil, 0
	return result
}

func execute(writer *v3.Client, line string) map[string]float64 {
	var command string
	var number, milliseconds int
	fmt.Sscan(line, &command, &number, &milliseconds)
	switch command {
	case "join":
		interval := time.Duration(0)
		if number > 0 {
			interval = time.Second / time.Duration(number)
		}
		go paced(*count, interval, func(i int) { go agent(i) })
	case "write":
		paced(number, time.Duration(milliseconds)*time.Millisecond, func(int) {
			written++
			value := fmt.Sprintf("%-*s", max(*size, stampBytes), fmt.Sprint(written, time.Now().UnixNano()))
			timedPut(writer, fmt.Sprint(prefix, written%int64(*keys)), value)
		})
	case "disconnect":
		for i := range sockets {
			(*sockets[i].Load()).Close()
		}
	case "probe":
		probing.Store(true)
		prober.Go(func() {
			for ; probing.Load(); time.Sleep(10 * time.Millisecond) {
				timedPut(writer, "/probe", "")
			}
		})
	case "await":
		for began := time.Now(); behind(int64(number)) > 0 && time.Since(began) < *deadline; {
			time.Sleep(20 * time.Millisecond)
		}
		return map[string]float64{"behind": float64(behind(int64(number)))}
	case "intrude":
		return map[string]float64{"admitted": float64(intrude())}
	case "count":
		response := retry(func(c context.Context) (*v3.GetResponse, error) {
			return writer.Get(c, "/agents/", v3.WithPrefix(), v3.WithCountOnly())
		})
		return map[string]float64{"registered": float64(response.Count)}
	case "report":
		return report()
	default:
		log.Fatal("unknown command: ", line)
	}
	return map[string]float64{}
}

func main() {
	flag.Parse()
	tlsConfig = loadTLS(*certFile, *keyFile)
	if *lean {
		debug.SetGCPercent(200)
	}
	seen, sockets = make([]atomic.Int64, *count), make([]atomic.Pointer[net.Conn], *count)
	agents = make([]atomic.Pointer[registration], *count)
	var writer *v3.Client
	if *writerAt != "" {
		writer = connect(strings.Split(*writerAt, ","), tlsConfig)
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		json.NewEncoder(os.Stdout).Encode(execute(writer, lines.Text()))
	}
}
