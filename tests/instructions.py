"""Counts the instructions per request of the in-process member with callgrind: `python -m tests.instructions [LOAD…]`.

Time is virtual and the requests are encoded in advance, so the counts repeat to about 2 %, even on a busy
machine. They cover the thread of front, raft, apply and watch, without the kernel and without TLS.
"""

import asyncio
import gc
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple

import uvloop

from kvorum.base.protocol import methods
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.http2 import frames, hpack
from kvorum.base.wire.transport import socket_transport
from kvorum.node.flags import parse
from kvorum.pb.rpc_pb2 import PutRequest, RangeRequest, ResponseHeader, TxnRequest, WatchRequest
from loadtest.harness.launcher import Port
from tests.fakes import Clock
from tests.in_process_member import Generation
from tests.server_thread import ServerThread

OBJECT = Random(0).randbytes(3000)
MAX_WINDOW = (1 << 31) - 1
WARM_UP_ROUNDS = 20


def put(prefix, number):
    return methods.PUT, PutRequest(key=prefix + b"%d" % (number % 64), value=OBJECT[:256])


def get(_prefix, number):
    return methods.RANGE, RangeRequest(key=b"stored/%d" % (number % 64))


def page(_prefix, _number):
    return methods.RANGE, RangeRequest(key=b"stored/", range_end=b"stored0", limit=20)


def create(prefix, number):
    """Kubernetes' guarded put."""
    key = prefix + b"%d" % number
    compare = {"key": key, "target": "MOD", "mod_revision": 0}
    return methods.TXN, TxnRequest(compare=[compare], success=[{"request_put": {"key": key, "value": OBJECT}}])


class Load(NamedTuple):
    request: object
    in_flight: int
    rounds: int
    watchers: int = 0


LOADS = {
    "put-1": Load(put, 1, 200),
    "put-64": Load(put, 64, 50),
    "get-1": Load(get, 1, 200),
    "get-64": Load(get, 64, 50),
    "page-8": Load(page, 8, 50),
    "watched-create-1": Load(create, 1, 200, watchers=1),
    "watched-create-64": Load(create, 64, 25, watchers=1),
    "fan-out-200": Load(put, 1, 50, watchers=200),
}

clock = Clock()


class VirtualLoop(uvloop.Loop):
    time = staticmethod(clock.time)

    def call_later(self, delay_s, callback, *arguments, context=None):
        return clock.call_later(max(delay_s, 1e-6), lambda: callback(*arguments))

    def call_at(self, time_s, callback, *arguments, context=None):
        return self.call_later(time_s - clock.time(), callback, *arguments)


class Connection:
    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.setblocking(False)
        self._encoder, self._stream_ids = hpack.Encoder(), count(1, 2)
        settings = frames.settings({4: MAX_WINDOW, 5: 1 << 20}) + frames.frame(frames.SETTINGS, 1, 0, b"")
        self.socket.sendall(frames.PREFACE + settings + frames.window_update(0, MAX_WINDOW - 65535))

    def encode(self, method, request):
        fields = {":method": "POST", ":scheme": "http", ":path": method, "content-type": "application/grpc"}
        block = self._encoder.encode([(name.encode(), value.encode()) for name, value in fields.items()])
        stream_id, body = next(self._stream_ids), request.SerializeToString()
        data = frames.frame(frames.DATA, method != methods.WATCH, stream_id, len(body).to_bytes(5) + body)
        return frames.headers(stream_id, block, end_stream=False, max_frame_size=1 << 14) + data

    async def receive(self, marker, expected):
        """Runs the member until the responses have contained `marker` this often."""
        received = b""
        for attempt in range(10_000):
            try:
                received += self.socket.recv(1 << 18)
            except BlockingIOError:
                await run_iterations(0.001 if attempt > 1 else 0)
            if received.count(marker) >= expected:
                return
        raise AssertionError(f"responses are missing: {received[-300:]}")


async def run_iterations(duration_s):
    clock.advance(duration_s)
    for _ in range(6):
        await asyncio.sleep(0)


async def run_load(port, header, prefix, load, toggle_counter):
    """Only a successful response has a `header`."""
    client, *watchers = (Connection(port) for _ in range(1 + load.watchers))
    watch = WatchRequest(create_request={"key": prefix, "range_end": prefix + b"\xff", "prev_kv": True})
    for watcher in watchers:
        watcher.socket.sendall(watcher.encode(methods.WATCH, watch))
    for watcher in watchers:
        await watcher.receive(header, 1)
    numbers, rounds = count(), range(WARM_UP_ROUNDS + load.rounds)
    batches = [
        b"".join(client.encode(*load.request(prefix, next(numbers))) for _ in range(load.in_flight)) for _ in rounds
    ]
    for index, batch in enumerate(batches):
        if index == WARM_UP_ROUNDS:
            toggle_counter()
        client.socket.sendall(batch)
        await run_iterations(0.002)
        await client.receive(header, load.in_flight)
        if watchers:
            await watchers[0].receive(prefix, load.in_flight)
    toggle_counter()
    for connection in (client, *watchers):
        connection.socket.close()
    for _ in range(30):  # The store is written, and the watch process unsubscribes.
        await run_iterations(0.5)


async def run_loads(directory, port, names):
    url = f"http://127.0.0.1:{port}"
    flags = [f"--data-dir={directory}/data", f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
    config = parse(["kvorum", "--front-workers=1", "--enable-console=false", *flags], {}, Path.read_bytes).config
    server = ServerThread(logger := Logger((), config.log.level, config.log.format))
    serving = asyncio.create_task(server.serve(Generation(config, logger, server).serving()))
    while not server.ready.done():
        assert not serving.done(), serving.result()
        await run_iterations(0.01)
    header = ResponseHeader(cluster_id=0xCDF818194E3A8C32).SerializeToString()  # The default flags give this ID.
    await run_load(port, header, b"stored/", Load(put, 4, 0), lambda: None)
    gc.disable()
    subprocess.run(["callgrind_control", "--instr=on", str(os.getpid())], check=True, capture_output=True)
    for name in names:
        await run_load(port, header, name.encode() + b"/", LOADS[name], os.getloadavg)
    os._exit(0)  # A graceful stop would wait for virtual timers.


def main(names):
    with tempfile.TemporaryDirectory() as directory:
        # Each call of getloadavg, which the member never makes, ends one file of counts.
        options = ["--instr-atstart=no", "--dump-before=getloadavg", "--separate-threads=yes"]
        valgrind = ["valgrind", "--quiet", "--tool=callgrind", f"--callgrind-out-file={directory}/out", *options]
        member = [sys.executable, "-m", __spec__.name, "--member", directory, *names]
        subprocess.run([*valgrind, *member], check=True, env={**os.environ, "PYTHONHASHSEED": "0"})
        for number, name in enumerate(names, 1):
            total = int(re.search(r"^totals: (\d+)", Path(directory, f"out.{2 * number}-01").read_text(), re.M)[1])
            print(f"{name:20}{total // (LOADS[name].in_flight * LOADS[name].rounds):>12,}")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--member"]:
        # On the real clock, callgrind looks like an overload, and the transport would split each batch into two reads.
        time.monotonic = time.perf_counter = socket_transport.monotonic = clock.time
        with Port() as free_port:
            VirtualLoop().run_until_complete(run_loads(sys.argv[2], free_port.number, sys.argv[3:]))
    else:
        main(sys.argv[1:] or list(LOADS))
