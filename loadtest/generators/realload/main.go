// Loads in the shapes that production clusters see, sent by the official Go client.
//
// Keys are many and chosen at random, values are half compressible, and every reply is checked.
//
// The program prints a line when it is connected, and a line of JSON for each result. After each line it waits for a
// line (or EOF) on standard input, so that the caller can measure the servers without setup and teardown.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	v3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const prefix = "/registry/pods/"

var (
	endpoints = flag.String("endpoints", "127.0.0.1:2379", "comma-separated")
	watchAt   = flag.String("watch-endpoint", "", "the member that serves the watch of updates or of a catch-up (default: any)")
	cacert    = flag.String("cacert", "", "CA bundle")
	cert      = flag.String("cert", "", "client certificate")
	certKey   = flag.String("key", "", "private key of the client certificate")
	user      = flag.String("user", "", "user name, if authentication is enabled")
	password  = flag.String("password", "", "password of the user")
	shape     = flag.String("shape", "", "name of the load: see shapes.go")
	keys      = flag.Int("keys", 50000, "objects in the store")
	size      = flag.Int("size", 3000, "bytes of an object")
	clients   = flag.Int("clients", 64, "calls in flight; for fan-out, connections")
	total     = flag.Int("total", 20000, "number of calls; for soak, updates per interval")
	rate      = flag.Float64("rate", 500, "updates per second, for mixed, busy-list, soak and put (0: unlimited)")
	intervals = flag.Int("intervals", 1, "number of soak intervals")
	timeout   = flag.Duration("timeout", 5*time.Minute, "timeout of the whole run")
	isEtcd    = flag.Bool("etcd", false, "the server is etcd, whose watches may begin without previous values")
	stdin     = bufio.NewScanner(os.Stdin)
	token     string
	resumed   time.Time
	ctx       context.Context
	db        *v3.Client
	watcher   *v3.Client
	noise     = make([]byte, 16<<20)
	revisions []int64
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func check(holds bool, what string) {
	if !holds {
		log.Fatal("check failed: ", what)
	}
}

func key(i int) string { return fmt.Sprintf("%sns-%03d/pod-%08x", prefix, i%100, uint32(i)*2654435761) }

func value() string {
	at := rand.Intn(len(noise) - *size)
	repeats := *size / 8
	return string(noise[at:at+*size-4*repeats]) + strings.Repeat("spec", repeats)
}

// write is Kubernetes' create and update: a put guarded by the revision last seen.
func write(i int) {
	k := key(i)
	reply := must(db.Txn(ctx).If(v3.Compare(v3.ModRevision(k), "=", revisions[i])).Then(v3.OpPut(k, value())).Else(v3.OpGet(k)).Commit())
	check(reply.Succeeded, "guarded write rejected")
	revisions[i] = reply.Header.Revision
}

// list reads all objects in pages of 500, at the revision of the first page.
func list() {
	from, revision, seen := prefix, int64(0), 0
	for {
		page := must(db.Get(ctx, from, v3.WithRange(v3.GetPrefixRangeEnd(prefix)), v3.WithLimit(500), v3.WithRev(revision)))
		check(int(page.Count) == *keys-seen, "count of a page")
		for _, kv := range page.Kvs {
			check(len(kv.Value) == *size, "value in a page")
		}
		if seen += len(page.Kvs); !page.More {
			check(seen == *keys, "length of a list")
			return
		}
		if revision == 0 {
			revision = page.Header.Revision
		}
		from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
}

// follow returns when count updates from that revision on have come, in order.
func follow(from int64, count int) {
	followWith(from, count, func(event *v3.Event) bool {
		return event.IsModify() && len(event.Kv.Value) == *size && (event.PrevKv == nil || len(event.PrevKv.Value) == *size)
	})
}

func followWith(from int64, count int, isValid func(*v3.Event) bool) {
	end := from + int64(count)
	// etcd starts a watch before it records the prev_kv option, so on a busy machine the first events may lack the
	// previous value. Once an event has it, all later ones must.
	mayLackPrevious := *isEtcd
	for reply := range watcher.Watch(v3.WithRequireLeader(ctx), prefix, v3.WithPrefix(), v3.WithPrevKV(), v3.WithRev(from)) {
		for _, event := range must(reply.Events, reply.Err()) {
			check(event.Kv.ModRevision == from, "revision of an event")
			check(isValid(event), "values of an event")
			if event.PrevKv == nil {
				check(event.IsCreate() || mayLackPrevious, "an event lacks its previous value")
			} else {
				check(!event.IsCreate(), "a creation has a previous value")
				mayLackPrevious = false
			}
			from++
		}
		if from >= end {
			return
		}
	}
	log.Fatal("the watch was closed")
}

func dueAfter(calls int, rate float64) time.Duration {
	return time.Duration(float64(calls) / rate * 1e9)
}

// run makes count calls. With a rate they are due at fixed times, and their latency counts from then.
func run(count, workers int, rate float64, call func(client, n int)) []time.Duration {
	took, began := make([]time.Duration, count), time.Now()
	var next atomic.Int64
	var group sync.WaitGroup
	for client := range workers {
		group.Go(func() {
			for n := int(next.Add(1)) - 1; n < count; n = int(next.Add(1)) - 1 {
				due := time.Now()
				if rate > 0 {
					due = began.Add(dueAfter(n, rate))
					time.Sleep(time.Until(due))
				}
				call(client, n)
				took[n] = time.Since(due)
			}
		})
	}
	group.Wait()
	return took
}

func learnRevisions() {
	known := map[string]int64{}
	end := v3.WithRange(v3.GetPrefixRangeEnd(prefix))
	for from, more := prefix, true; more; {
		page := must(db.Get(ctx, from, end, v3.WithKeysOnly(), v3.WithLimit(50000)))
		for _, kv := range page.Kvs {
			known[string(kv.Key)], from = kv.ModRevision, string(kv.Key)+"\x00"
		}
		more = page.More
	}
	for i := range revisions {
		revisions[i] = known[key(i)]
	}
}

func connect(endpoints string) *v3.Client { return must(v3.New(config(endpoints))) }

func config(endpoints string) v3.Config {
	return v3.Config{
		Endpoints: strings.Split(endpoints, ","),
		TLS:       must(transport.TLSInfo{CertFile: *cert, KeyFile: *certKey, TrustedCAFile: *cacert}.ClientConfig()),
		Token:     token,
		Context:   ctx,
		Logger:    zap.NewNop(),
	}
}

// logIn obtains a token. A client that has the password logs in for every new stream, which would measure bcrypt.
func logIn() {
	anonymous := connect(*endpoints)
	defer anonymous.Close()
	token = must(anonymous.Authenticate(ctx, *user, *password)).Token
	// An etcd follower rejects the token until it has applied the login.
	for endpoint := range strings.SplitSeq(*endpoints, ",") {
		member := connect(endpoint)
		reply, err := member.Get(ctx, prefix)
		for attempt := 0; err != nil && attempt < 100; attempt++ {
			time.Sleep(50 * time.Millisecond)
			reply, err = member.Get(ctx, prefix)
		}
		must(reply, err)
		member.Close()
	}
}

func revision() int64 { return must(db.Get(ctx, prefix)).Header.Revision }

func printAndWait(line string) {
	fmt.Println(line)
	stdin.Scan()
	resumed = time.Now()
}

// begin starts the measurement and returns the current revision.
func begin() int64 {
	now := revision()
	printAndWait("ready")
	return now
}

func report(took []time.Duration) {
	seconds := time.Since(resumed).Seconds()
	slices.Sort(took)
	ms := func(share float64) float64 { return took[int(share*float64(len(took)-1))].Seconds() * 1e3 }
	timing := map[string]float64{"seconds": seconds, "p50_ms": ms(.5), "p99_ms": ms(.99), "max_ms": ms(1)}
	printAndWait(string(must(json.Marshal(timing))))
}

func main() {
	flag.Parse()
	load, known := shapes[*shape]
	if !known {
		log.Fatal("unknown shape: ", *shape)
	}
	rand.Read(noise)
	// With a deadline, each call carries its own grpc-timeout header, as in production.
	var cancel func()
	ctx, cancel = context.WithTimeout(context.Background(), *timeout)
	defer cancel()
	if *user != "" {
		logIn()
	}
	db, revisions = connect(*endpoints), make([]int64, *keys)
	watcher = db
	if *watchAt != "" {
		watcher = connect(*watchAt)
		must(watcher.Get(ctx, prefix)) // the handshake is not part of the load
	}
	load()
	os.Exit(0) // before cancel closes the open watches, which would count as a failure
}
