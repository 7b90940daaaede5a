// The loads that use etcd's client and its gRPC library.
package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"math"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	v3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
)

func randomValue() string {
	value := make([]byte, *size)
	must(rand.Read(value))
	return string(value)
}

func fill() {
	client, perTxn := connect(0), max(1, min(128, 1_000_000 / *size))
	awaitStart()
	concurrently(4, func(worker int) {
		for first := worker * perTxn; first < *keys; first += 4 * perTxn {
			var operations []v3.Op
			for i := first; i < min(first+perTxn, *keys); i++ {
				operations = append(operations, v3.OpPut(fmt.Sprintf("%s%08d", *prefix, i), randomValue()))
			}
			must(client.Txn(context.Background()).Then(operations...).Commit())
		}
	})
}

// encodedCodec sends requests that are already encoded, so that thousands of calls share one buffer, and it discards
// responses. The generator would otherwise need more memory and CPU than the server.
type encodedCodec struct{}

func (encodedCodec) Name() string { return "proto" }

func (encodedCodec) Marshal(request any) (mem.BufferSlice, error) {
	return mem.BufferSlice{mem.SliceBuffer(request.([]byte))}, nil
}

func (encodedCodec) Unmarshal(mem.BufferSlice, any) error { return nil }

func field(number protowire.Number, value string) []byte {
	return protowire.AppendString(protowire.AppendTag(nil, number, protowire.BytesType), value)
}

func number(field protowire.Number, value int64) []byte {
	return protowire.AppendVarint(protowire.AppendTag(nil, field, protowire.VarintType), uint64(value))
}

func keyRange() []byte {
	return slices.Concat(field(1, *prefix), field(2, v3.GetPrefixRangeEnd(*prefix)))
}

func invoke(client *v3.Client, method string, request []byte) error {
	return invokeWithin(*timeout, client, method, request)
}

func invokeWithin(limit time.Duration, client *v3.Client, method string, request []byte) error {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	options := []grpc.CallOption{grpc.ForceCodecV2(encodedCodec{}), grpc.WaitForReady(true), grpc.MaxCallRecvMsgSize(math.MaxInt32)}
	return client.ActiveConnection().Invoke(ctx, method, request, nil, options...)
}

func connectAll() []*v3.Client {
	all := make([]*v3.Client, *clients)
	for i := range all {
		all[i] = connect(i)
	}
	return all
}

// puts repeats a failed call after a short pause, as applications do.
func puts() {
	all, request := connectAll(), slices.Concat(field(1, *prefix), field(2, randomValue()))
	awaitStart()
	end := time.Now().Add(*duration)
	concurrently(*clients**inFlight, func(i int) {
		for {
			err := invoke(all[i%*clients], "/etcdserverpb.KV/Put", request)
			if count(err); err != nil {
				time.Sleep(time.Second)
			}
			if time.Now().After(end) {
				return
			}
		}
	})
}

// quiet puts and gets a small key, and keeps a short lease alive.
func quiet() {
	client, background := connect(0), context.Background()
	lease := must(client.Grant(background, 5)).ID
	renewals := must(client.KeepAlive(background, lease))
	var isLost, isStopped atomic.Bool
	go func() {
		for range renewals {
		}
		isLost.Store(true)
	}()
	awaitStart()
	go func() {
		stdin.Scan()
		isStopped.Store(true)
	}()
	var latencies []float64
	for i := 0; !isStopped.Load() || i == 0; i++ {
		operation := []v3.Op{v3.OpPut("/quiet", "value", v3.WithLease(lease)), v3.OpGet("/quiet")}[i%2]
		ctx, cancel := context.WithTimeout(background, *timeout)
		began := time.Now()
		_, err := client.Do(ctx, operation)
		cancel()
		count(err)
		latencies = append(latencies, time.Since(began).Seconds()*1000)
		time.Sleep(20 * time.Millisecond)
	}
	slices.Sort(latencies)
	result.Numbers["p99_ms"] = latencies[len(latencies)*99/100]
	result.Numbers["max_ms"] = latencies[len(latencies)-1]
	if isLost.Load() {
		count(errors.New("the lease was lost"))
	}
}

// repeatedMutex returns an attempt with concurrency.Mutex, which locks by a transaction and unlocks by a deletion.
func repeatedMutex(all []*v3.Client) func(int) error {
	sessions := make([]*concurrency.Session, len(all))
	for i, client := range all {
		sessions[i] = must(concurrency.NewSession(client))
	}
	return func(i int) error {
		session := sessions[i%len(all)]
		mutex := concurrency.NewMutex(session, fmt.Sprint(*prefix, i))
		ctx, cancel := context.WithTimeout(context.Background(), *timeout)
		defer cancel()
		err := mutex.Lock(ctx)
		if errors.Is(err, rpctypes.ErrTooManyRequests) {
			return err
		}
		// This is Unlock, which does nothing after a timeout, although the attempt may have got the lock.
		_, unlockErr := session.Client().Delete(context.Background(), mutex.Key())
		return errors.Join(err, unlockErr)
	}
}

// repeatedCall returns one call of the kind -call.
func repeatedCall(all []*v3.Client) func(int) error {
	if *call == "mutex" {
		return repeatedMutex(all)
	}
	method, requests := "/etcdserverpb.KV/Put", make([][]byte, 1000)
	for i := range requests {
		switch *call {
		case "put":
			requests[i] = slices.Concat(field(1, fmt.Sprint(*prefix, i)), field(2, randomValue()))
		case "list": // different limits, so that the server cannot share a response
			method, requests[i] = "/etcdserverpb.KV/Range", slices.Concat(keyRange(), number(3, int64(*keys+i)))
		case "lock":
			method, requests[i] = "/v3lockpb.Lock/Lock", field(1, fmt.Sprint(*prefix, i))
		}
	}
	if *call != "lock" {
		return func(i int) error { return invoke(all[i%len(all)], method, requests[i%len(requests)]) }
	}
	// Each attempt takes a lock if it is free and releases it, with a lease that no other open attempt has.
	leases := make(chan int64, 20_000)
	concurrently(100, func(int) {
		for range cap(leases) / 100 {
			leases <- must(pb.NewLeaseClient(all[0].ActiveConnection()).LeaseGrant(context.Background(), &pb.LeaseGrantRequest{TTL: 600})).ID
		}
	})
	return func(i int) error {
		client, lease, name := all[i%len(all)], <-leases, i%len(requests)
		defer func() { leases <- lease }()
		err := invoke(client, method, slices.Concat(requests[name], number(2, lease)))
		if status.Code(err) == codes.Unknown { // rejected
			return err
		}
		// An attempt that has timed out may have got the lock. As in Go's Mutex, the unlock does not share the
		// attempt's timeout. It is retried only for a server that rejects releases.
		unlock := field(1, fmt.Sprintf("%s%d/%x", *prefix, name, lease))
		for attempt := 0; attempt < 20 && invokeWithin(time.Minute, client, "/v3lockpb.Lock/Unlock", unlock) != nil; attempt++ {
			time.Sleep(100 * time.Millisecond)
		}
		return err
	}
}

// arrivals measures several rounds, because the speed of a machine varies more than overload costs.
func arrivals() {
	// The generator starts three times as many calls as the server completes, and must not be the one that falls behind.
	// So it collects garbage rarely, and reuses goroutines, whose stacks would otherwise grow again for each call.
	debug.SetGCPercent(400)
	debug.SetMemoryLimit(2 << 30)
	do, idle := repeatedCall(connectAll()), make(chan func())
	var next atomic.Int64
	awaitStart()
	for range *rounds {
		overloadOnce(func() error { return do(int(next.Add(1))) }, idle)
	}
}

// spawn gives work to an idle goroutine, or else to a new one.
func spawn(idle chan func(), work func()) {
	select {
	case idle <- work:
	default:
		go func() {
			for ; ; work = <-idle {
				work()
			}
		}()
	}
}

// overloadOnce finds the peak rate with a fixed number of calls in flight. It then starts calls at three times that
// rate, however many are open, and afterwards at half of it.
func overloadOnce(do func() error, idle chan func()) {
	var completed atomic.Int64
	began := time.Now()
	concurrently(*clients**inFlight, func(int) {
		for time.Since(began) < *duration/2 {
			if do() == nil {
				completed.Add(1)
			}
		}
	})
	peak := float64(completed.Load()) / time.Since(began).Seconds()

	var open sync.WaitGroup
	offer := func(rate float64, length time.Duration, done func(time.Duration, error)) (started int) {
		for began := time.Now(); time.Since(began) < length; time.Sleep(time.Millisecond) {
			for elapsed := time.Since(began); float64(started) < rate*elapsed.Seconds() && time.Since(began) < length; started++ {
				open.Add(1)
				spawn(idle, func() {
					defer open.Done()
					done(elapsed, do())
				})
			}
		}
		return started
	}
	completed.Store(0)
	end := time.Now().Add(*duration)
	offered := offer(3*peak, *duration, func(_ time.Duration, err error) {
		if count(err); err == nil && time.Now().Before(end) {
			completed.Add(1)
		}
	})
	var lastFailure, recovered atomic.Int64
	recovery := *duration * 7 / 10
	offer(peak/2, recovery, func(elapsed time.Duration, err error) {
		if err == nil {
			recovered.Add(1)
		} else if int64(elapsed) > lastFailure.Load() {
			lastFailure.Store(int64(elapsed))
		}
	})
	open.Wait()
	numbers, weight := result.Numbers, 1/float64(*rounds)
	numbers["peak_per_s"] += weight * peak
	numbers["offered_per_s"] += weight * float64(offered) / duration.Seconds()
	numbers["completed_per_s"] += weight * float64(completed.Load()) / duration.Seconds()
	if lowest, isSet := numbers["min_peak_per_s"]; !isSet || peak < lowest {
		numbers["min_peak_per_s"] = peak
	}
	if seconds := time.Duration(lastFailure.Load()).Seconds(); seconds >= numbers["recovery_s"] {
		numbers["recovery_s"] = seconds
		numbers["recovery_offered_per_s"] = peak / 2
		numbers["recovery_completed_per_s"] = float64(recovered.Load()) / recovery.Seconds()
	}
}
