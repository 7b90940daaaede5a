// A fixed amount of work by an application, with etcd's client as it comes: its retries, logins, watches and locks.
package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"sync/atomic"
	"time"

	v3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc/metadata"
)

// No call starts later than this, so that a load whose calls all time out still ends.
const maxWorkTime = time.Minute

// link is a connection that writes at -write-rate, and does not read while `stopped` is set.
type link struct{ net.Conn }

var stopped atomic.Bool

func dial(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, network, address)
	return link{conn}, err
}

func (conn link) Read(buffer []byte) (int, error) {
	for stopped.Load() {
		time.Sleep(time.Second)
	}
	return conn.Conn.Read(buffer)
}

func (conn link) Write(data []byte) (int, error) {
	if *writeRate > 0 {
		time.Sleep(time.Duration(float64(len(data)) / *writeRate * 1e9))
	}
	return conn.Conn.Write(data)
}

// application is one client. It writes and watches a prefix of its own.
type application struct {
	*v3.Client
	prefix       string
	conn         atomic.Pointer[net.Conn]
	session      *concurrency.Session
	puts, events atomic.Int64
}

// watch waits until the watch is created or ctx expires. The watch then stays open, on the stream with this number.
func (app *application) watch(ctx context.Context, prefix string, stream int) error {
	created := make(chan struct{})
	go func() {
		lasting := metadata.AppendToOutgoingContext(context.Background(), "stream", fmt.Sprint(stream))
		var err error
		for response := range app.Watch(lasting, prefix, v3.WithPrefix(), v3.WithCreatedNotify()) {
			if err = response.Err(); response.Created && err == nil {
				close(created)
			}
			app.events.Add(int64(len(response.Events)))
		}
		count(fmt.Errorf("a watch has closed: %v", err))
	}()
	select {
	case <-created:
		return nil
	case <-ctx.Done():
		return errors.New("a watch was not created in time")
	}
}

func (app *application) do(worker, number int, value string) (err error) {
	base, key := context.Background(), fmt.Sprint(app.prefix, number)
	if *tracing {
		base = metadata.AppendToOutgoingContext(base, "traceparent", fmt.Sprintf("00-%032x-%016x-01", rand.Uint64(), rand.Uint64()))
	}
	ctx, cancel := context.WithTimeout(base, *timeout)
	defer cancel()
	switch *call {
	case "put":
		if _, err = app.Put(ctx, key, value); err == nil {
			app.puts.Add(1)
		}
	case "list": // different limits, so that the server cannot share a response
		_, err = app.Get(ctx, *prefix, v3.WithPrefix(), v3.WithLimit(int64(*keys+number)))
	case "newest":
		_, err = app.Get(ctx, *prefix, v3.WithPrefix(), v3.WithLimit(1000), v3.WithSort(v3.SortByModRevision, v3.SortDescend))
	case "lock": // an application waits long for a lock, and briefly for its release
		mutex := concurrency.NewMutex(app.session, key)
		lockCtx, cancelLock := context.WithTimeout(base, maxWorkTime)
		defer cancelLock()
		if err = mutex.Lock(lockCtx); err == nil {
			unlockCtx, cancelUnlock := context.WithTimeout(base, *timeout)
			defer cancelUnlock()
			err = mutex.Unlock(unlockCtx)
		}
	case "watch":
		err = app.watch(ctx, "/unused"+key, worker / *clients)
	case "reconnect":
		if _, err = app.Get(ctx, key); err == nil { // only then is there a connection to break
			err = (*app.conn.Load()).Close()
		}
	default:
		err = errors.New("unknown call")
	}
	return err
}

// settle waits until the watches have all events, and no lock is held.
func (app *application) settle() (err error) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	for ; ctx.Err() == nil; time.Sleep(50 * time.Millisecond) {
		if app.events.Load() < app.puts.Load()*int64(*watches) {
			err = errors.New("a watch has missed events")
		} else if *call != "lock" {
			return nil
		} else if held, failure := app.Get(ctx, app.prefix, v3.WithPrefix(), v3.WithCountOnly()); failure == nil && held.Count == 0 {
			return nil
		} else {
			err = errors.New("a lock is still held")
		}
	}
	return err
}

func ordinary() {
	apps, value, workers := make([]application, *clients), randomValue(), *clients**inFlight
	setup, cancel := context.WithTimeout(context.Background(), maxWorkTime)
	defer cancel()
	for i := range apps {
		app := &apps[i]
		app.Client, app.prefix = connectWith(i, &app.conn), fmt.Sprintf("%sclient%d/", *prefix, i)
		if *call == "lock" {
			app.session = must(concurrency.NewSession(app.Client))
		}
	}
	concurrently(*clients**watches, func(i int) { must(0, apps[i%*clients].watch(setup, apps[i%*clients].prefix, 0)) })
	awaitStart()
	concurrently(workers, func(worker int) {
		for number := worker; number < workers**repeats; number += workers {
			if *rate > 0 {
				time.Sleep(time.Duration(float64(number) / *rate * 1e9) - time.Since(startedAt))
			}
			if time.Since(startedAt) > maxWorkTime {
				count(errors.New("the work was not finished in time"))
				return
			}
			err := apps[worker%*clients].do(worker, number, value)
			if count(err); err != nil && *call == "watch" { // the stream's later watches would wait behind this one
				return
			}
		}
	})
	concurrently(*clients, func(i int) {
		if err := apps[i].settle(); err != nil {
			count(err)
		}
	})
}
