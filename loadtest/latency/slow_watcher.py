"""Watch events behind large reads on the same connection.

A watching client reads `rate` MB/s and keeps `reads` ranges of `size` MiB in flight, while another connection puts the
watched key. The receive buffer has a fixed size, because kernel autotuning varies between runs and all buffered data
delays an event.
"""

import argparse
import socket
import struct
import threading
import time

import grpc

from kvorum.pb.rpc_pb2 import WatchResponse
from loadtest import options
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
from loadtest.latency.case import Case, Latencies, Row, Rows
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
    """One connection with a watch and large reads; `latencies_s` has the latency of each event."""

    def __init__(self, server: Server, rate_mb_s: float, reads: int) -> None:
        host, port = server.address.split(":")
        self.socket = socket.socket()
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BYTES)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.connect((host, int(port)))
        window = struct.pack(">I", MAX_WINDOW - 65_535)
        settings = frame(SETTINGS, 0, 0, struct.pack(">HI", 4, MAX_WINDOW))
        self.socket.sendall(PREFACE + settings + frame(WINDOW_UPDATE, 0, 0, window))
        self.latencies_s: list[float] = []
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
                self.latencies_s += [(now_ns - stamp_ns(event.kv.value)) / 1e9 for event in response.events]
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


def measure_round(server: Server, args: argparse.Namespace) -> Row:
    client = SlowClient(server, args.rate, args.reads)
    stop = threading.Event()
    writer = threading.Thread(target=keep_putting, args=(server, stop))
    with client.socket:
        client.run(1.0)  # until all buffers are full
        writer.start()
        try:
            rate = client.run(args.seconds)
        finally:
            stop.set()
            writer.join()
    if not client.latencies_s:
        raise SystemExit(f"{server.kind.value} delivered no event")
    return f"event at {rate:.0f} MB/s", Latencies(client.latencies_s)


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--rate", type=options.positive_float, default=100, help="MB/s that the client reads (default 100)"
    )
    options.add_count(parser, "--reads", 4, "large reads in flight")
    options.add_count(parser, "--size", 20, "MiB per read, in values of 1 MiB")
    parser.add_argument("--seconds", type=options.positive_float, default=4, help="duration of a round (default 4)")
    options.add_count(parser, "--rounds", 2, "rounds on each server")
    options.add_kind(parser, default=None)


def measure(kind: Kind, args: argparse.Namespace) -> Rows:
    with running(kind) as server:
        with grpc.insecure_channel(server.address) as channel:
            for number in range(args.size):
                channel.unary_unary(PUT)(put_request(LARGE + b"%04d" % number, bytes(MIB)))
        for _ in range(args.rounds):
            yield measure_round(server, args)


CASE = Case(__doc__, add_options, measure, alternates=True)
