package main

// One client of `make stack`. It records losses instead of exiting, and loadtest/stack/check.py checks them.
// loadtest/stack/client.py is the same client in Python, and describes the commands.
// Only this one has the command `crowd N`, which connects N nearly idle clients instead.

import (
	"context"
	"crypto/tls"
	"errors"
	"flag"
	"fmt"
	"log"
	"runtime"
	"runtime/debug"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	v3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc"
)

const (
	steadyInterval = 200 * time.Millisecond
	steadyTimeout  = 5 * time.Second
	briefHold      = 400 * time.Millisecond
	crowdPerLease  = 10
)

var (
	clientName = flag.String("name", "", "run one client with this name at a steady rate")
	rival      = flag.String("rival", "", "with -name: the client for whose lock this one waits")
	steadyTTL  = flag.Int("ttl", 10, "with -name: TTL of all leases in seconds")
)

func runSteady() {
	var db *v3.Client
	for {
		var command string
		var count int
		must(fmt.Scanln(&command, &count))
		switch command {
		case "connect":
			db = connect()
			go watch(db, 0, int64(count), func(reason string) { record("watch failed", fields{"error": reason}) })
			go holdLock(newSession(db), *clientName, 0)
		case "run":
			go sendCalls(db)
			go takeTurns(db, *rival)
			go takeTurns(db, "shared")
			for index := range count {
				delay := time.Duration(*steadyTTL*index) * time.Second / time.Duration(3*count)
				time.AfterFunc(delay, func() { holdLease(newSession(db)) })
			}
		case "crowd":
			connectCrowd(count)
		default:
			log.Fatal("unknown command: ", command)
		}
		fmt.Println(0)
	}
}

// connectCrowd opens clients that make one call each, and of which some hold a lease. gRPC keeps them connected to
// all their endpoints.
func connectCrowd(count int) {
	debug.SetGCPercent(400)
	runtime.GOMAXPROCS(1) // more threads would spend the servers' CPU on looking for work
	config := crowdConfig()
	for index := range count {
		db := must(v3.New(config))
		get(db, *prefix)
		if index%crowdPerLease == 0 {
			go holdLease(newSession(db))
		}
	}
}

// crowdConfig omits the work of a connection that only the client has: reading its certificate again, a spare P-384 key
// share, and large buffers. Real clients do that on their own machines, whereas a crowd would take the servers' CPU.
func crowdConfig() v3.Config {
	config := clientConfig()
	config.DialOptions = []grpc.DialOption{grpc.WithReadBufferSize(1 << 10), grpc.WithWriteBufferSize(1 << 10)}
	if config.TLS != nil {
		config.TLS.GetClientCertificate = nil
		config.TLS.Certificates = []tls.Certificate{must(tls.LoadX509KeyPair(*cert, *certKey))}
		config.TLS.CurvePreferences = []tls.CurveID{tls.X25519MLKEM768, tls.X25519}
	}
	return config
}

// try makes one call, and records its error.
func try(what string, call func(context.Context) error) bool {
	ctx, cancel := context.WithTimeout(running, steadyTimeout)
	defer cancel()
	err := call(ctx)
	if err != nil {
		record("failed", fields{"call": what, "error": err.Error()})
	}
	return err == nil
}

func tryUntilDone(what string, call func(context.Context) error) {
	for !try(what, call) {
		time.Sleep(steadyInterval)
	}
}

func sendCalls(db *v3.Client) {
	for range time.Tick(steadyInterval) {
		key, sent := fmt.Sprintf("%swrite/%s/%d", *prefix, *clientName, calls.Add(1)), now()
		go try("put", func(ctx context.Context) error {
			reply, err := db.Put(ctx, key, key)
			if err == nil {
				record("acknowledged", fields{"key": key, "revision": reply.Header.Revision})
			}
			return err
		})
		go try("get", func(ctx context.Context) error {
			reply, err := db.Get(ctx, key)
			if err == nil {
				record("got", fields{"sent_s": sent, "revision": reply.Header.Revision})
			}
			return err
		})
	}
}

func newSession(db *v3.Client) *concurrency.Session {
	var lease *v3.LeaseGrantResponse
	tryUntilDone("grant", func(ctx context.Context) (err error) {
		lease, err = db.Grant(ctx, int64(*steadyTTL))
		return err
	})
	return must(concurrency.NewSession(db, concurrency.WithLease(lease.ID)))
}

func holdLease(session *concurrency.Session) {
	record("granted", fields{"lease": session.Lease()})
	// This channel reports the session's renewals, and causes none of its own.
	for range must(session.Client().KeepAlive(running, session.Lease())) {
		record("renewed", fields{"lease": session.Lease()})
	}
	record("lease lost", fields{"lease": session.Lease()})
}

// holdLock acquires a lock and holds it for the duration, or for ever if that is 0.
func holdLock(session *concurrency.Session, name string, duration time.Duration) {
	mutex := concurrency.NewMutex(session, *prefix+"lock/"+name)
	if err := mutex.Lock(session.Ctx()); err != nil {
		record("failed", fields{"call": "lock", "error": err.Error()})
		if session.Ctx().Err() != nil || errors.Is(err, concurrency.ErrSessionExpired) {
			record("waiter lost", fields{"lock": name})
		}
		return
	}
	record("locked", fields{"lock": name, "key": mutex.Key()})
	var elapsed <-chan time.Time
	if duration > 0 {
		elapsed = time.After(duration)
	}
	select {
	case <-session.Done():
		record("lock lost", fields{"lock": name, "key": mutex.Key()})
	case <-elapsed:
		record("unlocking", fields{"lock": name, "key": mutex.Key()})
		try("unlock", mutex.Unlock)
	}
}

// takeTurns uses a new session for each turn. Unlock is an unguarded delete, so one that has failed and is applied
// late would release a later turn of the same session.
func takeTurns(db *v3.Client, name string) {
	for ; ; time.Sleep(steadyInterval) {
		session := newSession(db)
		holdLock(session, name, briefHold)
		session.Orphan()
		tryUntilDone("revoke", func(ctx context.Context) error {
			if _, err := db.Revoke(ctx, session.Lease()); !errors.Is(err, rpctypes.ErrLeaseNotFound) {
				return err
			}
			return nil
		})
	}
}
