// The loads that read slowly or not at all. They use HTTP/2 directly, because gRPC libraries always receive a message
// whole and at full speed.
package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"time"

	v3 "go.etcd.io/etcd/client/v3"
)

func post(client int, path string, body io.Reader) (*http.Response, error) {
	transport := &http.Transport{TLSClientConfig: tlsConfig(client), ForceAttemptHTTP2: !*asJSON, DialContext: dial}
	transport.DisableKeepAlives = true
	if *load == "stalled" || *load == "stopped" { // they never leave, so a connection that waits for memory would wait for ever
		transport.TLSHandshakeTimeout = *timeout
		transport.DisableKeepAlives = false // they keep their connections even if the server resets their streams
	}
	transport.HTTP2 = &http.HTTP2Config{MaxReceiveBufferPerStream: 256 << 10}
	if *load == "stopped" { // the window of a gRPC client that has read fast before
		transport.HTTP2.MaxReceiveBufferPerStream = 3 << 20
	}
	request := must(http.NewRequest("POST", "https://"+*endpoint+path, body))
	if !*asJSON {
		request.Header = http.Header{"Content-Type": {"application/grpc"}, "Te": {"trailers"}}
	}
	return transport.RoundTrip(request)
}

func framed(message []byte) io.Reader {
	return bytes.NewReader(append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...))
}

// slowReader limits the rate from the first byte on.
type slowReader struct {
	io.Reader
	began time.Time
	read  int
}

func (reader *slowReader) Read(buffer []byte) (int, error) {
	size, err := reader.Reader.Read(buffer)
	if reader.read == 0 {
		reader.began = time.Now()
	}
	if reader.read += size; *readRate > 0 {
		time.Sleep(time.Duration(float64(reader.read) / *readRate * 1e9) - time.Since(reader.began))
	}
	return size, err
}

func slowly(response *http.Response) *bufio.Reader {
	return bufio.NewReaderSize(&slowReader{Reader: response.Body}, 64<<10)
}

// countFields reads one gRPC message, and counts the occurrences of a field.
func countFields(reader *bufio.Reader, wanted uint64) (found int, err error) {
	var head [5]byte
	if _, err = io.ReadFull(reader, head[:]); err != nil {
		return 0, err
	}
	for missing := int(binary.BigEndian.Uint32(head[1:])); missing > 0 && err == nil; {
		var tag, value uint64
		if tag, err = binary.ReadUvarint(reader); err == nil {
			value, err = binary.ReadUvarint(reader)
		}
		missing -= len(binary.AppendUvarint(binary.AppendUvarint(nil, tag), value))
		if tag&7 == 2 && err == nil {
			_, err = reader.Discard(int(value))
			missing -= int(value)
		}
		if tag>>3 == wanted {
			found++
		}
	}
	return found, err
}

func outcome(response *http.Response, found int, err error) error {
	if text := response.Trailer.Get("Grpc-Message") + response.Header.Get("Grpc-Message"); text != "" {
		return fmt.Errorf("%s", text)
	}
	if err == nil && found != *keys {
		return fmt.Errorf("incomplete: status %d with %d of %d keys", response.StatusCode, found, *keys)
	}
	return err
}

// list sends a limit of its own, so that the server cannot share the response.
func list(client int) error {
	path, body := "/etcdserverpb.KV/Range", framed(slices.Concat(keyRange(), number(3, int64(*keys+client))))
	if *asJSON {
		request := map[string]any{"key": []byte(*prefix), "range_end": []byte(v3.GetPrefixRangeEnd(*prefix)), "limit": *keys + client}
		path, body = "/v3/kv/range", bytes.NewReader(must(json.Marshal(request)))
	}
	response, err := post(client, path, body)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	reader, found := slowly(response), 0
	if *asJSON { // only the response, its header and each key open an object
		for found = -2; err == nil || err == bufio.ErrBufferFull; {
			if _, err = reader.ReadSlice('{'); err == nil {
				found++
			}
		}
	} else if found, err = countFields(reader, 2); err == nil {
		_, err = reader.ReadByte()
	}
	if err == io.EOF {
		err = nil
	}
	return outcome(response, found, err)
}

func lists() {
	awaitStart()
	concurrently(*clients, func(client int) { count(list(client)) })
}

// watch returns a watch with previous values, after its creation.
func watch(client int, start int64) (*http.Response, *bufio.Reader, error) {
	open, _ := io.Pipe()
	create := slices.Concat(keyRange(), number(3, start), number(6, 1))
	// If the connection fails, the transport closes the body and waits for its read to return, so Close must reach the pipe.
	body := struct {
		io.Reader
		io.Closer
	}{io.MultiReader(framed(field(1, string(create))), open), open}
	response, err := post(client, "/etcdserverpb.Watch/Watch", body)
	if err != nil {
		return nil, nil, err
	}
	reader := slowly(response)
	_, err = countFields(reader, 0)
	return response, reader, err
}

func deleteWatched() {
	responses, readers, db := make([]*http.Response, *clients), make([]*bufio.Reader, *clients), connect(0)
	for client := range *clients {
		response, reader, err := watch(client, 0)
		responses[client], readers[client] = must(response, err), reader
	}
	awaitStart()
	go func() {
		// A long deletion may time out, and still be applied.
		if _, err := db.Delete(context.Background(), *prefix, v3.WithPrefix()); err != nil {
			count(err)
		}
	}()
	concurrently(*clients, func(client int) {
		found, err := countFields(readers[client], 11)
		count(outcome(responses[client], found, err))
	})
}

// stoppedWatchers no longer read their sockets, like a suspended process, so that events fill the server's send queues.
func stoppedWatchers() {
	for client := range *clients {
		_, _, err := watch(client, 0)
		count(err)
	}
	stopped.Store(true)
	awaitStart()
	time.Sleep(*duration)
}

// stalledWatchers start at different old revisions, and never read an event.
func stalledWatchers() {
	awaitStart()
	concurrently(*clients, func(client int) {
		_, _, err := watch(client, int64(2+client%100))
		count(err)
	})
	time.Sleep(*duration)
}
