package main

import (
	"fmt"
	"math/rand"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	v3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// A shape prepares its load, calls begin, and reports its latencies.
var shapes = map[string]func(){
	"create":    func() { begin(); report(run(*keys, *clients, 0, func(_, n int) { write(n) })) },
	"get":       func() { begin(); report(run(*total, *clients, 0, get)) },
	"list":      func() { begin(); report(listTwice()) },
	"lease":     func() { begin(); report(run(max(1, *total/4), *clients, 0, register)) },
	"update":    func() { watchedUpdates(0, func() {}) },
	"mixed":     mixed,
	"busy-list": busyList,
	"replay":    replay,
	"churn":     churn,
	"catch-up":  catchUp,
	"compact":   compact,
	"fan-out":   fanOut,
	"soak":      soak,
	"fill":      fill,
	"put":       func() { begin(); report(run(*total, *clients, *rate, put)) },
	"pause":     pause,
	"stm":       stm,
}

// own picks a key that no other client writes.
func own(client int) int { return rand.Intn(*keys / *clients)**clients + client }

func update(client, _ int) { write(own(client)) }

func put(_, _ int) { must(db.Put(ctx, key(rand.Intn(*keys)), value())) }

// fill creates all objects in large transactions, for benchmarks that do not measure their creation.
func fill() {
	batch := max(1, min(128, 1<<20 / *size))
	begin()
	report(run((*keys+batch-1)/batch, 4, 0, func(_, n int) {
		var puts []v3.Op
		for i := n * batch; i < min(*keys, (n+1)*batch); i++ {
			puts = append(puts, v3.OpPut(key(i), value()))
		}
		must(db.Txn(ctx).Then(puts...).Commit())
	}))
}

// pause reports the intervals between successful puts while begin waits, which is when the caller runs a cutover.
func pause() {
	withPassword := config(*endpoints) // a token is not valid in the other cluster
	withPassword.Token, withPassword.Username, withPassword.Password = "", *user, *password
	client := must(v3.New(withPassword))
	var gaps []time.Duration
	var done atomic.Bool
	var writer sync.WaitGroup
	writer.Go(func() {
		for last := time.Now(); ; time.Sleep(10 * time.Millisecond) {
			final := done.Load()
			if _, err := client.Put(ctx, key(0), value()); err != nil {
				must(0, ctx.Err())
				continue
			}
			if gaps, last = append(gaps, time.Since(last)), time.Now(); final {
				return
			}
		}
	})
	begin()
	done.Store(true)
	writer.Wait()
	report(gaps)
}

func get(_, _ int) {
	found := must(db.Get(ctx, key(rand.Intn(*keys)))).Kvs
	check(len(found) == 1 && len(found[0].Value) == *size, "get")
}

// stm increments four of 1,000 counters in each transaction. The client retries after a conflict, so each call commits.
func stm() {
	const counters, each = 1000, 4
	const counterPrefix = "/registry/counters/"
	count := func(value string) int { return must(strconv.Atoi("0" + value)) }
	must(db.Delete(ctx, counterPrefix, v3.WithPrefix()))
	begin()
	took := run(*total, *clients, 0, func(_, _ int) {
		chosen := rand.Perm(counters)[:each]
		increment := func(txn concurrency.STM) error {
			for _, n := range chosen {
				key := fmt.Sprint(counterPrefix, n)
				txn.Put(key, strconv.Itoa(count(txn.Get(key))+1))
			}
			return nil
		}
		// A later read of a transaction fails at a member that lacks the revision of the first.
		err := rpctypes.ErrFutureRev
		for err == rpctypes.ErrFutureRev {
			_, err = concurrency.NewSTM(db, increment, concurrency.WithAbortContext(ctx))
		}
		must(0, err)
	})
	report(took)
	sum := 0
	for _, kv := range must(db.Get(ctx, counterPrefix, v3.WithPrefix())).Kvs {
		sum += count(string(kv.Value))
	}
	check(sum == each**total, "sum of the counters")
}

// register is the life of a service registration, in four calls.
func register(_, n int) {
	id := must(db.Grant(ctx, 60)).ID
	must(db.Put(ctx, fmt.Sprint("/registry/services/", n), "address", v3.WithLease(id)))
	must(db.KeepAliveOnce(ctx, id))
	must(db.Revoke(ctx, id))
}

func listTwice() []time.Duration { return run(2, 1, 0, func(_, _ int) { list() }) }

func watchedUpdates(rate float64, meanwhile func()) {
	learnRevisions()
	now := begin()
	var group sync.WaitGroup
	group.Go(func() { follow(now+1, *total) })
	group.Go(meanwhile)
	took := run(*total, *clients, rate, update)
	group.Wait()
	report(took)
}

// mixed times updates at a fixed rate. After an eighth of them, all objects are listed twice.
func mixed() {
	watchedUpdates(*rate, func() { time.Sleep(dueAfter(*total/8, *rate)); listTwice() })
}

// busyList times lists while updates arrive at a fixed rate.
func busyList() {
	learnRevisions()
	begin()
	var done atomic.Bool
	var writer sync.WaitGroup
	writer.Go(func() {
		for !done.Load() {
			run(int(*rate)+1, *clients, *rate, update)
		}
	})
	took := listTwice()
	done.Store(true)
	writer.Wait()
	report(took)
}

// replay times a watch that catches up. The last revisions must be updates.
func replay() {
	now := begin()
	report(run(1, 1, 0, func(_, _ int) { follow(now+1-int64(*total), *total) }))
}

// churn writes about total revisions as a Kubernetes cluster does: of five, two update an object, one deletes it, one
// creates it again, and one renews a small lease object.
func churn() {
	learnRevisions()
	begin()
	report(run((*total+4)/5, *clients, 0, func(client, _ int) {
		update(client, 0)
		i := own(client)
		check(must(db.Delete(ctx, key(i))).Deleted == 1, "deletion")
		revisions[i] = 0
		write(i)
		must(db.Put(ctx, fmt.Sprint(prefix, "lease-", client), value()[:min(*size, 400)]))
		update(client, 0)
	}))
}

// catchUp is replay for revisions of any kind, each with one event.
func catchUp() {
	now := begin()
	report(run(1, 1, 0, func(_, _ int) {
		followWith(now+1-int64(*total), *total, func(event *v3.Event) bool {
			return (len(event.Kv.Value) == 0) == (event.Type == v3.EventTypeDelete)
		})
	}))
}

func compact() {
	now := begin()
	report(run(1, 1, 0, func(_, _ int) { must(db.Compact(ctx, now, v3.WithCompactPhysical())) }))
}

// fanOut times each write until all clients, each on its own connection, have its event.
func fanOut() {
	learnRevisions()
	first := revision() + 1
	var pending sync.WaitGroup
	run(*clients, 8, 0, func(_, _ int) {
		replies := connect(*endpoints).Watch(ctx, prefix, v3.WithPrefix(), v3.WithCreatedNotify())
		check((<-replies).Created, "watch creation")
		go func() {
			next := first
			for reply := range replies {
				for _, event := range must(reply.Events, reply.Err()) {
					check(event.Kv.ModRevision == next && len(event.Kv.Value) == *size, "event")
					next++
					pending.Done()
				}
			}
			check(false, "a watch was closed")
		}()
	})
	deliver := func(_, n int) { pending.Add(*clients); write(n % *keys); pending.Wait() }
	run(2, 1, 0, deliver) // etcd's proxy coalesces watches on their first events
	begin()
	report(run(*total, 1, 0, deliver))
}

// soak reports the updates of each interval. An interval also has as many gets, a list and a compaction.
// One watch follows the whole run.
func soak() {
	learnRevisions()
	now := begin()
	var watch sync.WaitGroup
	watch.Go(func() { follow(now+1, *total**intervals) })
	for interval := range *intervals {
		var group sync.WaitGroup
		group.Go(func() { run(*total, *clients, *rate, get) })
		group.Go(func() {
			list()
			if interval > 0 { // retains one interval of history
				must(db.Compact(ctx, now+int64((interval-1)**total)))
			}
		})
		took := run(*total, *clients, *rate, update)
		group.Wait()
		report(took)
	}
	watch.Wait()
}
