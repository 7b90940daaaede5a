package main

import (
	"context"
	"fmt"
	"math/rand"
	"strings"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/mvccpb"
	v3 "go.etcd.io/etcd/client/v3"
)

const (
	hotKeys   = 200
	maxTxnOps = 128
)

var (
	calls, acknowledged atomic.Int64
	watchPositions      []*atomic.Int64
)

// An operation deletes a range if it has an End, and otherwise puts a key.
type operation struct {
	Key   string     `json:"key"`
	End   string     `json:"end,omitempty"`
	Value string     `json:"value,omitempty"`
	Lease v3.LeaseID `json:"lease,omitempty"`
}

func hotKey(index int) string { return fmt.Sprintf("%shot/%03d", *prefix, index) }

// transact sends a transaction once, and returns its revision or 0. The operations run unless the key guard exists.
// Both branches begin with a put of the call's number, which identifies the transaction in a watch.
func transact(db *v3.Client, guard string, operations ...operation) int64 {
	call := calls.Add(1)
	operations = append([]operation{{Key: *prefix + "call", Value: fmt.Sprint(call)}}, operations...)
	var ops []v3.Op
	for _, op := range operations {
		if op.End == "" {
			ops = append(ops, v3.OpPut(op.Key, op.Value, v3.WithLease(op.Lease)))
		} else {
			// Nested, because only then may a transaction delete a key that it has put.
			ops = append(ops, v3.OpTxn(nil, []v3.Op{v3.OpDelete(op.Key, v3.WithRange(op.End))}, nil))
			if last := len(ops) - 2; ops[last].IsPut() {
				ops[last] = v3.OpTxn(nil, []v3.Op{ops[last]}, nil)
			}
		}
	}
	var compares []v3.Cmp
	if guard != "" {
		compares = append(compares, v3.Compare(v3.Version(guard), "=", 0))
	}
	record("txn", fields{"call": call, "guard": guard, "operations": operations})
	reply, err := attempt(func(ctx context.Context) (*v3.TxnResponse, error) {
		return db.Txn(ctx).If(compares...).Then(ops...).Else(ops[0]).Commit()
	})
	if err != nil {
		record("failed", fields{"call": call, "error": err.Error()})
		return 0
	}
	record("acknowledged", fields{"call": call, "revision": reply.Header.Revision})
	acknowledged.Add(1)
	return reply.Header.Revision
}

func writeAndRead(db *v3.Client, random *rand.Rand) {
	indexes := random.Perm(hotKeys)
	put := func(index int) operation {
		// From empty to 3 KB: members store large values separately.
		return operation{Key: hotKey(index), Value: strings.Repeat(fmt.Sprintf("%08x", random.Uint32()), random.Intn(5)*100)}
	}
	deleteRange := operation{Key: hotKey(indexes[0]), End: hotKey(indexes[0] + 1 + random.Intn(8))}
	switch random.Intn(5) {
	case 0:
		transact(db, "", deleteRange)
	case 1:
		transact(db, "", put(indexes[0]), deleteRange) // one key twice in a revision
	case 2:
		transact(db, hotKey(indexes[0]), put(indexes[0]))
	default:
		transact(db, "", put(indexes[0]), put(indexes[1]), put(indexes[2]))
	}
	call, key := calls.Add(1), hotKey(indexes[1])
	record("get", fields{"call": call})
	reply := get(db, key)
	record("got", fields{"call": call, "key": key, "revision": reply.Header.Revision, "rows": rows(reply.Kvs)})
}

func createAndDelete(db *v3.Client, count int) (revision int64) {
	apply := func(operations ...operation) {
		waitFor("a transaction", func() bool { revision = transact(db, "", operations...); return revision != 0 })
	}
	bulk := *prefix + "bulk/"
	for next := 0; next < count; {
		var puts []operation
		for ; next < count && len(puts) < maxTxnOps-1; next++ {
			puts = append(puts, operation{Key: fmt.Sprintf("%s%032d", bulk, next)})
		}
		apply(puts...)
	}
	apply(operation{Key: bulk, End: v3.GetPrefixRangeEnd(bulk)})
	return revision
}

func rows(kvs []*mvccpb.KeyValue) [][]any {
	result := make([][]any, len(kvs))
	for i, kv := range kvs {
		result[i] = []any{string(kv.Key), kv.ModRevision, string(kv.Value), kv.CreateRevision, kv.Version, kv.Lease}
	}
	return result
}

// watch opens one watch for the whole run: resuming it is left to the client library.
func watch(db *v3.Client, index int, after int64, onFailure func(reason string)) {
	position := new(atomic.Int64)
	watchPositions = append(watchPositions, position)
	replies := db.Watch(context.Background(), *prefix, v3.WithPrefix(), v3.WithRev(after+1))
	go func() {
		for reply := range replies {
			if reply.Err() != nil {
				onFailure(reply.Err().Error())
				return
			}
			var kvs []*mvccpb.KeyValue
			for _, event := range reply.Events {
				kvs = append(kvs, event.Kv)
			}
			if len(kvs) > 0 {
				record("events", fields{"watch": index, "rows": rows(kvs)})
				position.Store(kvs[len(kvs)-1].ModRevision)
			}
		}
		onFailure("its channel was closed")
	}()
}

func awaitWatchers(revision int64) {
	for _, position := range watchPositions {
		waitFor(fmt.Sprint("a watch to reach revision ", revision), func() bool { return position.Load() >= revision })
	}
}

func recordKeys(db *v3.Client) int64 {
	reply := get(db, *prefix, v3.WithPrefix())
	awaitWatchers(reply.Header.Revision)
	record("end", fields{"revision": reply.Header.Revision, "rows": rows(reply.Kvs)})
	return reply.Header.Revision
}
