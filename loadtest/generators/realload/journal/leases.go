package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	v3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	shortTTL   = 3
	sessionTTL = 20
	longTTL    = 86400
)

var (
	handovers atomic.Int64
	sessions  []*concurrency.Session
	leaseTTLs = map[v3.LeaseID]int64{}
)

// grant records the lease's plan: keep, revoke or expire. It must not be called concurrently.
func grant(db *v3.Client, ttl int64, plan string) v3.LeaseID {
	sent := now()
	id := retry("a grant", func(ctx context.Context) (*v3.LeaseGrantResponse, error) { return db.Grant(ctx, ttl) }).ID
	record("granted", fields{"lease": id, "ttl_s": ttl, "plan": plan, "sent_s": sent})
	leaseTTLs[id] = ttl
	return id
}

// useLease grants a lease with up to two keys.
func useLease(db *v3.Client, random *rand.Rand) {
	plan, ttl := []string{"keep", "revoke", "expire"}[random.Intn(3)], longTTL+random.Int63n(1000)
	if plan == "expire" {
		ttl = shortTTL
	}
	id := grant(db, ttl, plan)
	for index := range random.Intn(3) {
		transact(db, "", operation{Key: fmt.Sprintf("%sleased/%x/%d", *prefix, id, index), Lease: id})
	}
	time.Sleep(5 * interval)
	if plan == "revoke" {
		retry("a revoke", func(ctx context.Context) (any, error) {
			if _, err := db.Revoke(ctx, id); !errors.Is(err, rpctypes.ErrLeaseNotFound) {
				return nil, err
			}
			return nil, nil // an earlier attempt was applied
		})
	}
}

func openSession(db *v3.Client) *concurrency.Session {
	session := must(concurrency.NewSession(db, concurrency.WithLease(grant(db, sessionTTL, "keep"))))
	sessions = append(sessions, session)
	go func() {
		<-session.Done()
		log.Fatal("a session lost its lease")
	}()
	return session
}

func contend(session *concurrency.Session, name string, hold func()) {
	for ; running.Err() == nil; time.Sleep(interval) {
		mutex := concurrency.NewMutex(session, *prefix+"lock/"+name)
		if err := mutex.Lock(running); err != nil {
			lastError.Store(err.Error())
			continue
		}
		own := get(session.Client(), mutex.Key()).Kvs
		if len(own) == 0 {
			log.Fatal("the key of a held lock is missing")
		}
		record("locked", fields{"lock": name, "key": mutex.Key(), "revision": own[0].CreateRevision})
		handovers.Add(1)
		hold()
		record("unlocking", fields{"lock": name, "key": mutex.Key()})
		retry("an unlock", func(ctx context.Context) (any, error) { return nil, mutex.Unlock(ctx) })
	}
}

// recordLeases records all leases, once each session has been renewed again and the short leases have expired.
func recordLeases(db *v3.Client) {
	var renewals []<-chan *v3.LeaseKeepAliveResponse
	for _, session := range sessions {
		renewals = append(renewals, must(session.Client().KeepAlive(context.Background(), session.Lease())))
	}
	for _, renewal := range renewals {
		waitFor("a keep-alive", func() bool { return len(renewal) > 0 })
	}
	for id, ttl := range leaseTTLs {
		var reply *v3.LeaseTimeToLiveResponse
		waitFor("a lease to expire", func() bool {
			reply = retry("a lease's TTL", func(ctx context.Context) (*v3.LeaseTimeToLiveResponse, error) {
				return db.TimeToLive(ctx, id, v3.WithAttachedKeys())
			})
			return ttl != shortTTL || reply.GrantedTTL == 0
		})
		record("lease", fields{"lease": id, "ttl_s": reply.GrantedTTL, "keys": len(reply.Keys)})
	}
}
