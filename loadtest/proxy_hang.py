"""Checks that a proxy delivers the events of a million watches.

Many clients each watch a few hundred keys, without a start revision. Every key is then written once, and every watch
must receive exactly that event. A similar load was reported to hang etcd's proxy, which can be tested here too. Prints
the time to create the watches, the time to the last event, and the proxy's memory use.
"""

import asyncio
import json
import time
from collections.abc import Sequence

import uvloop

from kvorum.base.runtime.fd_limits import raise_fd_limit
from kvorum.base.wire.client import Channel
from kvorum.base.wire.grpc import codec
from kvorum.pb.rpc_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from loadtest import options
from loadtest.harness import processes
from loadtest.harness.launcher import Server, running
from loadtest.harness.proxies import running_proxy
from loadtest.messages import put_request
from loadtest.suite.loads import MIB


class HangError(Exception):
    """Some responses or events did not arrive."""


def key_of(number: int) -> bytes:
    return b"/hang/%05d" % number


class WatchClient:
    def __init__(self, address: str, creates: bytes, watches: int) -> None:
        self.created = 0
        self.events = 0
        self.failure = ""
        self.done = asyncio.Event()
        self._watches = watches
        self._seen = bytearray(watches)
        self._channel = Channel(address)
        self._stream = self._channel.open("/etcdserverpb.Watch/Watch", self)
        self._stream.send_framed(creates)

    def on_message(self, message: bytes) -> None:
        reply = WatchResponse.FromString(message)
        if reply.canceled:
            self._fail(f"a watch was canceled: {reply.cancel_reason}")
        elif reply.created:
            if not 0 <= reply.watch_id < self._watches:
                self._fail(f"unexpected watch id {reply.watch_id}")
            self.created += 1
            if self.created == self._watches:
                self.done.set()
        for event in reply.events:
            if event.kv.key != key_of(reply.watch_id) or self._seen[reply.watch_id]:
                self._fail(f"watch {reply.watch_id} got {event.kv.key!r}, a duplicate or the wrong key")
            self._seen[reply.watch_id] = 1
            self.events += 1
            if self.events == self._watches:
                self.done.set()

    def on_end(self, code: int, text: str, trailers: codec.Metadata) -> None:
        self._fail(f"the stream ended with {code}: {text}")

    def on_writable(self) -> None:
        """Not needed: all create requests fit in the buffer."""

    def _fail(self, text: str) -> None:
        self.failure = self.failure or text
        self.done.set()

    async def close(self) -> None:
        await self._channel.close()


async def _wait_until_done(clients: Sequence[WatchClient], counter: str, expected: int, deadline: float) -> None:
    """Waits until all clients are done. Raises HangError."""
    try:
        async with asyncio.timeout_at(deadline):
            for client in clients:
                await client.done.wait()
    except TimeoutError:
        got = sum(getattr(client, counter) for client in clients)
        raise HangError(f"{got} of {expected} {counter}") from None
    failed = [client.failure for client in clients if client.failure]
    if failed:
        raise HangError(f"{len(failed)} clients failed; the first: {failed[0]}")
    for client in clients:
        client.done.clear()


MetricValues = dict[str, float | int]


async def watch_all(
    proxy: Server,
    clients: int,
    watches: int,
    timeout_s: float,
    concurrency: int = 200,
    metrics: MetricValues | None = None,
) -> MetricValues:
    """Runs the load, with `concurrency` clients creating watches concurrently, and returns the results.

    Raises HangError; `metrics`, if given, then has the partial results.
    """
    metrics = {} if metrics is None else metrics
    loop = asyncio.get_running_loop()
    creates = b"".join(
        codec.frame(WatchRequest(create_request=WatchCreateRequest(key=key_of(number))).SerializeToString())
        for number in range(watches)
    )
    count = metrics["watches"] = clients * watches
    idle_bytes = processes.pss_bytes(proxy.pid)
    metrics["proxy MiB idle"] = round(idle_bytes / MIB, 1)
    watch_clients: list[WatchClient] = []
    writer = Channel(proxy.address)
    try:
        started = time.perf_counter()
        deadline = loop.time() + timeout_s
        while len(watch_clients) < clients:
            wave = [
                WatchClient(proxy.address, creates, watches)
                for _ in range(min(concurrency, clients - len(watch_clients)))
            ]
            watch_clients += wave
            await _wait_until_done(wave, "created", len(wave) * watches, deadline)
        metrics["seconds to create"] = round(time.perf_counter() - started, 2)
        created_bytes = processes.pss_bytes(proxy.pid)
        metrics["proxy MiB with all watches"] = round(created_bytes / MIB, 1)
        metrics["proxy bytes per watch"] = round((created_bytes - idle_bytes) / count)
        cpu_before = processes.cpu_s(proxy.pid)
        started = time.perf_counter()
        deadline = loop.time() + timeout_s
        for number in range(watches):
            await writer.unary("/etcdserverpb.KV/Put", put_request(key_of(number), b"v"), timeout_s=timeout_s)
        await _wait_until_done(watch_clients, "events", count, deadline)
        metrics["seconds to the last event"] = round(time.perf_counter() - started, 2)
        metrics["proxy CPU us per event"] = round((processes.cpu_s(proxy.pid) - cpu_before) / count * 1e6, 2)
        return metrics
    finally:
        metrics["proxy MiB at the end"] = round(processes.pss_bytes(proxy.pid) / MIB, 1)
        for client in watch_clients:
            await client.close()
        await writer.close()


def main() -> None:
    parser = options.new_parser("proxy-hang", __doc__)
    options.add_kind(parser)
    options.add_count(parser, "--clients", 3500, "watching clients")
    parser.add_argument("--watches", type=int, default=300, help="watches per client, one per key")
    parser.add_argument("--at-once", type=int, default=200, help="clients that create watches concurrently")
    parser.add_argument("--timeout-s", type=float, default=300.0, help="timeout of each phase: creates, then events")
    args = parser.parse_args()
    raise_fd_limit()
    kind = args.kind
    metrics: MetricValues = {}
    failure = ""
    with (
        running(kind) as member,
        running_proxy(kind, [member.address]) as proxy,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        try:
            runner.run(watch_all(proxy, args.clients, args.watches, args.timeout_s, args.at_once, metrics))
        except HangError as error:
            failure = str(error)
    print(json.dumps({"kind": kind.value, **metrics, "failure": failure}, indent=2))
    if failure:
        raise SystemExit(1)
