// A crowd of clients that each need one list, as after an outage. It writes HTTP/2 frames itself, because gRPC's library
// needs more CPU for an attempt than the server does.
package main

import (
	"bufio"
	"bytes"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

const crowdTick = 50 * time.Millisecond

// crowdConn carries -in-flight clients.
type crowdConn struct {
	framer *http2.Framer
	output *bufio.Writer

	sync.Mutex                 // for the fields below; never held during a write
	attempts   map[uint32]bool // the open attempts by stream, and whether their list has arrived
	window     int
	acks       []func() error
}

func dialCrowd() *crowdConn {
	config := tlsConfig(0)
	config.NextProtos = []string{"h2"}
	conn := must(tls.Dial("tcp", *endpoint, config))
	crowd := &crowdConn{output: bufio.NewWriter(conn), attempts: map[uint32]bool{}, window: 65535}
	crowd.framer = http2.NewFramer(crowd.output, bufio.NewReader(conn))
	must(crowd.output.WriteString(http2.ClientPreface))
	must(0, errors.Join(crowd.framer.WriteSettings(), crowd.framer.WriteWindowUpdate(0, 1<<30), crowd.output.Flush()))
	go crowd.read()
	return crowd
}

func (crowd *crowdConn) read() {
	for {
		frame, err := crowd.framer.ReadFrame()
		if err != nil {
			return // its clients are counted as not served
		}
		stream := frame.Header().StreamID
		crowd.Lock()
		switch frame := frame.(type) {
		case *http2.DataFrame:
			if _, isOpen := crowd.attempts[stream]; isOpen {
				crowd.attempts[stream] = true
			}
		case *http2.HeadersFrame:
			if frame.StreamEnded() && !crowd.attempts[stream] { // rejected
				delete(crowd.attempts, stream)
			}
		case *http2.WindowUpdateFrame:
			if stream == 0 {
				crowd.window += int(frame.Increment)
			}
		case *http2.SettingsFrame:
			if !frame.IsAck() {
				crowd.acks = append(crowd.acks, crowd.framer.WriteSettingsAck)
			}
		case *http2.PingFrame:
			data := frame.Data
			crowd.acks = append(crowd.acks, func() error { return crowd.framer.WritePing(true, data) })
		}
		crowd.Unlock()
	}
}

// run lets each client try once per -timeout until it has its list. All begin at once.
func (crowd *crowdConn) run() {
	request := keyRange()
	message := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(request))), request...)
	var block bytes.Buffer
	encoder, nextStream := hpack.NewEncoder(&block), uint32(1)
	send := func(stream uint32) error {
		block.Reset()
		for _, header := range [][2]string{
			{":method", "POST"}, {":scheme", "https"}, {":path", "/etcdserverpb.KV/Range"}, {":authority", *endpoint},
			{"content-type", "application/grpc"}, {"te", "trailers"},
			{"grpc-timeout", fmt.Sprint(timeout.Microseconds()-1-rand.Int64N(200), "u")}, // it varies, as in gRPC's library
		} {
			must(0, encoder.WriteField(hpack.HeaderField{Name: header[0], Value: header[1]}))
		}
		headers := http2.HeadersFrameParam{StreamID: stream, BlockFragment: block.Bytes(), EndHeaders: true}
		return errors.Join(crowd.framer.WriteHeaders(headers), crowd.framer.WriteData(stream, true, message))
	}

	type client struct {
		stream  uint32
		retryAt time.Time
	}
	waiting := make([]client, *inFlight)
	for ; len(waiting) > 0 && time.Since(startedAt) < *duration; time.Sleep(crowdTick) {
		now, unserved := time.Now(), waiting[:0]
		crowd.Lock()
		writes := crowd.acks
		crowd.acks = nil
		for _, client := range waiting {
			if now.After(client.retryAt) {
				previous, stream := client.stream, nextStream
				hasList, isOpen := crowd.attempts[previous]
				delete(crowd.attempts, previous)
				if hasList {
					count(nil)
					continue
				}
				if isOpen {
					writes = append(writes, func() error { return crowd.framer.WriteRSTStream(previous, http2.ErrCodeCancel) })
				}
				if crowd.window >= len(message) {
					crowd.window -= len(message)
					crowd.attempts[stream] = false
					writes = append(writes, func() error { return send(stream) })
					client.stream = stream
					nextStream += 2
				}
				client.retryAt = now.Add(*timeout)
			}
			unserved = append(unserved, client)
		}
		crowd.Unlock()
		waiting = unserved
		for _, write := range writes {
			must(0, write())
		}
		must(0, crowd.output.Flush())
	}
	for range waiting {
		count(errors.New("a client did not get its list"))
	}
}

func crowd() {
	connections := make([]*crowdConn, *clients)
	for i := range connections {
		connections[i] = dialCrowd()
	}
	awaitStart()
	concurrently(len(connections), func(i int) { connections[i].run() })
}
