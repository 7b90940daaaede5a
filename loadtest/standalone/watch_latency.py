"""Measures watch latency behind large reads on the same connection, alternating between kvorum and etcd 3.5.1.

    python -m loadtest.standalone.watch_latency [--rate 100] [--reads 4] [--size 20] [--seconds 4] [--rounds 2]

A watching client reads `rate` MB/s and keeps `reads` ranges of `size` MiB in flight, while another connection puts the
watched key. The receive buffer has a fixed size, because kernel autotuning varies between runs and all buffered data
delays an event.
"""

import argparse
import contextlib
import socket
import statistics
import struct
import threading
import time

import grpc

from kvorum.pb.rpc_pb2 import WatchResponse
from loadtest.generators.h2_client import (
    ACK,
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HEADERS,
    MAX_WINDOW,
    PING,
    PREFACE,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    LoadError,
    frame,
    grpc_message,
)
from loadtest.harness.launcher import Kind, Server, running
from loadtest.messages import put_request, range_request, stamp_ns, stamped_value, watch_request
from loadtest.suite.loads import MIB, PUT, RANGE

KEY = b"/behind/key"
LARGE, LARGE_END = b"/large/", b"/large0"
RECEIVE_BYTES = 1 << 20
PUT_INTERVAL_S = 0.05


def _literal(name: bytes, value: bytes) -> bytes:
    """A literal field without indexing (RFC 7541, section 6.2.2)."""
    return b"\0" + bytes((len(name),)) + name + bytes((len(value),)) + value


class SlowClient:
    """One connection with a watch and large reads; `latencies_ms` has the latency of each event."""

    def __init__(self, server: Server, rate_mb_s: float, reads: int) -> None:
        host, port = server.address.split(":")
        self.socket = socket.socket()
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BYTES)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.connect((host, int(port)))
        window = struct.pack(">I", MAX_WINDOW - 65_535)
        settings = frame(SETTINGS, 0, 0, struct.pack(">HI", 4, MAX_WINDOW))
        self.socket.sendall(PREFACE + settings + frame(WINDOW_UPDATE, 0, 0, window))
        self.latencies_ms: list[float] = []
        self._rate = rate_mb_s * 1e6
        self._received = self._credited = 0
        self._unread = bytearray()
        self._events = bytearray()
        self._next_stream = 1
        self._call("/etcdserverpb.Watch/Watch", watch_request(KEY), 0)
        for _ in range(reads):
            self._start_range()

    def run(self, seconds: float) -> float:
        """Receives for `seconds`; returns MB/s."""
        started = time.monotonic()
        before = self._received
        while (elapsed_s := time.monotonic() - started) < seconds:
            sleep_s = (self._received - before) / self._rate - elapsed_s
            if sleep_s > 0:
                time.sleep(sleep_s)  # simulates a slow client
            self._receive()
        return (self._received - before) / (time.monotonic() - started) / 1e6

    def _call(self, path: str, message: bytes, flags: int) -> None:
        fields = ((b":path", path.encode()), (b":authority", b"a"), (b"content-type", b"application/grpc"))
        block = b"\x83\x86" + b"".join(_literal(*field) for field in (*fields, (b"te", b"trailers")))
        stream, self._next_stream = self._next_stream, self._next_stream + 2
        request = frame(HEADERS, END_HEADERS, stream, block) + frame(DATA, flags, stream, grpc_message(message))
        self.socket.sendall(request)

    def _start_range(self) -> None:
        self._call(RANGE, range_request(LARGE, LARGE_END), END_STREAM)

    def _receive(self) -> None:
        data = self.socket.recv(1 << 16)
        if not data:
            raise LoadError("the server closed the connection")
        self._received += len(data)
        buffer = self._unread
        buffer += data
        offset = 0
        while len(buffer) - offset >= 9:
            end = offset + 9 + int.from_bytes(buffer[offset : offset + 3], "big")
            if end > len(buffer):
                break
            self._on_frame(
                buffer[offset + 3],
                buffer[offset + 4],
                bytes(buffer[offset + 5 : offset + 9]),
                bytes(buffer[offset + 9 : end]),
            )
            offset = end
        del buffer[:offset]
        if self._received - self._credited > 1 << 28:
            self.socket.sendall(frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 28)))
            self._credited += 1 << 28

    def _on_frame(self, kind: int, flags: int, stream: bytes, payload: bytes) -> None:
        if kind == DATA and stream == b"\0\0\0\1":
            self._events += payload
            while len(self._events) >= 5 and len(self._events) >= 5 + int.from_bytes(self._events[1:5], "big"):
                end = 5 + int.from_bytes(self._events[1:5], "big")
                response = WatchResponse.FromString(bytes(self._events[5:end]))
                del self._events[:end]
                now_ns = time.monotonic_ns()
                self.latencies_ms += [(now_ns - stamp_ns(event.kv.value)) / 1e6 for event in response.events]
        elif kind == HEADERS and flags & END_STREAM:
            self._start_range()
        elif kind in (SETTINGS, PING) and not flags & ACK:
            self.socket.sendall(frame(kind, ACK, 0, payload if kind == PING else b""))
        elif kind == GOAWAY or (kind == RST_STREAM and any(payload)):
            raise LoadError(f"the server ended a call: {payload!r}")


def keep_putting(server: Server, stop: threading.Event) -> None:
    with grpc.insecure_channel(server.address) as channel:
        put = channel.unary_unary(PUT)
        while not stop.wait(PUT_INTERVAL_S):
            put(put_request(KEY, stamped_value(time.monotonic_ns(), 64)))


def measure(server: Server, arguments: argparse.Namespace) -> None:
    client = SlowClient(server, arguments.rate, arguments.reads)
    stop = threading.Event()
    writer = threading.Thread(target=keep_putting, args=(server, stop))
    with client.socket:
        client.run(1.0)  # until all buffers are full
        writer.start()
        try:
            rate = client.run(arguments.seconds)
        finally:
            stop.set()
            writer.join()
    latencies_ms = sorted(client.latencies_ms)
    if not latencies_ms:
        raise SystemExit(f"{server.kind.value} delivered no event")
    p90 = latencies_ms[len(latencies_ms) * 9 // 10]
    p50 = statistics.median(latencies_ms)
    summary = f"median {p50:.0f} ms, p90 {p90:.0f}, max {latencies_ms[-1]:.0f}; {rate:.0f} MB/s"
    print(f"{server.kind.value:9} {len(latencies_ms)} events: {summary}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rate", type=float, default=100, help="client read rate in MB/s")
    parser.add_argument("--reads", type=int, default=4, help="large reads in flight")
    parser.add_argument("--size", type=int, default=20, help="MiB per read, in values of 1 MiB")
    parser.add_argument("--seconds", type=float, default=4)
    parser.add_argument("--rounds", type=int, default=2)
    arguments = parser.parse_args()
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(running(kind)) for kind in Kind]
        for server in servers:
            with grpc.insecure_channel(server.address) as channel:
                for number in range(arguments.size):
                    channel.unary_unary(PUT)(put_request(LARGE + b"%04d" % number, bytes(MIB)))
        for _ in range(arguments.rounds):
            for server in servers:
                measure(server, arguments)


if __name__ == "__main__":
    main()
