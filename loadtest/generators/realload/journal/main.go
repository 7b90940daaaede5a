// Clients that must not notice a cutover: writers, watchers, lease holders and lock holders on the official Go client.
//
// They record what they send and receive in a journal, which loadtest/cutover/check.py checks. They work with any
// endpoint, provided that no other client writes keys and that the prefix is empty at the start.
//
// Each line on standard input is a command, and its result is a revision on standard output:
//
//	advance N   waits for N more transactions and a lock handover; all watchers have passed the revision
//	delete N    creates N keys and deletes them all in that revision
//	finish 0    stops the clients, records the keys and leases at that revision, and exits
//
// With -name, the program is instead one client of `make stack`: see steady.go.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	v3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"
)

const (
	callTimeout = 30 * time.Second
	waitTimeout = 60 * time.Second
	interval    = 10 * time.Millisecond
)

type fields = map[string]any

var (
	endpoints = flag.String("endpoints", "127.0.0.1:2379", "comma-separated")
	cacert    = flag.String("cacert", "", "CA bundle; enables TLS")
	cert      = flag.String("cert", "", "client certificate")
	certKey   = flag.String("key", "", "private key of the client certificate")
	user      = flag.String("user", "", "user name, if authentication is enabled")
	password  = flag.String("password", "", "password of the user")
	prefix    = flag.String("prefix", "app/", "prefix of all keys")
	seed      = flag.Int64("seed", 1, "seed of the clients' choices")
	autoSync  = flag.Duration("auto-sync", 0, "interval at which the endpoints are replaced with the member list")
	path      = flag.String("journal", "journal.jsonl", "file to write")

	journal     *json.Encoder
	journalLock sync.Mutex
	lastError   atomic.Value

	running, stop = context.WithCancel(context.Background())
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// now is the system's monotonic clock in seconds, so that the journals of several processes can be merged.
func now() float64 {
	var at unix.Timespec
	must(0, unix.ClockGettime(unix.CLOCK_MONOTONIC, &at))
	return float64(at.Nano()) / 1e9
}

// record appends to the journal, whose order is therefore that of real time.
func record(kind string, entry fields) {
	journalLock.Lock()
	defer journalLock.Unlock()
	entry["kind"], entry["at_s"] = kind, now()
	must(0, journal.Encode(entry))
}

func waitFor(what string, condition func() bool) {
	for deadline := time.Now().Add(waitTimeout); !condition(); time.Sleep(interval) {
		if time.Now().After(deadline) {
			log.Fatalf("timeout while waiting for %s; last error of any call: %v", what, lastError.Load())
		}
	}
}

func attempt[T any](call func(context.Context) (T, error)) (T, error) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	result, err := call(ctx)
	if err != nil {
		lastError.Store(err.Error())
	}
	return result, err
}

// retry is for calls that may be applied twice.
func retry[T any](what string, call func(context.Context) (T, error)) (result T) {
	waitFor(what, func() bool {
		var err error
		result, err = attempt(call)
		return err == nil
	})
	return result
}

func get(db *v3.Client, key string, options ...v3.OpOption) *v3.GetResponse {
	return retry("a read", func(ctx context.Context) (*v3.GetResponse, error) { return db.Get(ctx, key, options...) })
}

func connect() *v3.Client {
	return must(v3.New(clientConfig()))
}

func clientConfig() v3.Config {
	config := v3.Config{
		Endpoints:   strings.Split(*endpoints, ","),
		Username:    *user,
		Password:    *password,
		DialTimeout: callTimeout,
		Logger:      zap.NewNop(),
	}
	// The client gives up a lease whose first renewal takes a second longer than this, whatever its TTL.
	config.DialTimeout = max(config.DialTimeout, time.Duration(*steadyTTL)*time.Second)
	config.AutoSyncInterval = *autoSync
	if *cacert != "" {
		config.TLS = must(transport.TLSInfo{CertFile: *cert, KeyFile: *certKey, TrustedCAFile: *cacert}.ClientConfig())
	}
	return config
}

func main() {
	flag.Parse()
	journal = json.NewEncoder(must(os.Create(*path)))
	if *clientName != "" {
		runSteady()
		return
	}
	seeds := rand.New(rand.NewSource(*seed))
	var workers sync.WaitGroup
	repeat := func(db *v3.Client, step func(*v3.Client, *rand.Rand)) {
		random := rand.New(rand.NewSource(seeds.Int63()))
		workers.Go(func() {
			for ; running.Err() == nil; time.Sleep(interval) {
				step(db, random)
			}
		})
	}

	clients := []*v3.Client{connect(), connect(), connect()}
	db := clients[0]
	first := get(db, *prefix).Header.Revision
	record("start", fields{"revision": first})
	for index, client := range clients {
		watch(client, index, first, func(reason string) { log.Fatal("a watch failed: ", reason) })
		repeat(client, writeAndRead)
		session := openSession(client)
		workers.Go(func() { contend(session, "brief", func() { time.Sleep(2 * interval) }) })
		workers.Go(func() { contend(session, "held", func() { <-running.Done() }) })
	}
	repeat(db, useLease)

	for {
		var command string
		var count int
		must(fmt.Scanln(&command, &count))
		switch command {
		case "advance":
			writes, locks := acknowledged.Load()+int64(count), handovers.Load()+2
			waitFor("transactions", func() bool { return acknowledged.Load() >= writes })
			waitFor("a lock handover", func() bool { return handovers.Load() >= locks })
			revision := get(db, *prefix).Header.Revision
			awaitWatchers(revision + 1)
			fmt.Println(revision)
		case "delete":
			fmt.Println(createAndDelete(db, count))
		case "finish":
			stop()
			workers.Wait()
			recordLeases(db)
			fmt.Println(recordKeys(db))
			return
		default:
			log.Fatal("unknown command: ", command)
		}
	}
}
