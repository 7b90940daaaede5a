"""The noisy tenant's loads. They run in another process than the probe, and are paced to leave it CPU time.

A row is a generator: it prepares its data, yields, and then makes noise until `noise.until`, or sends one request.
"""

import asyncio
import contextlib
import os
import time
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import uvloop
from google.protobuf.message import Message

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.base.wire.client import Call, RpcError
from kvorum.pb.lock_pb2 import LockRequest
from kvorum.pb.rpc_pb2 import (
    AuthEnableRequest,
    AuthenticateRequest,
    AuthUserAddRequest,
    AuthUserGrantRoleRequest,
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    HashKVRequest,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    StatusRequest,
    TxnRequest,
    WatchCancelRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)
from loadtest.neighbours.tenant import OK, TXN_OPS, Target, Tenant, exchange, first_keys, key_of, put_keys, read, repeat

WATCHES = 5000
BURST = 2000
CONNECTIONS = 500
FLEET = 4000
OPENING_STREAMS = 100

NOISY, SECURED, DEFAULT = "noisy", "secured", ""
"""The keyspaces. Authentication is enabled in the second by its row."""

_PUT = RequestOp(request_put=PutRequest(key=b"marker"))


class Noise(Tenant):
    def __init__(self, target: Target, keys: int) -> None:
        super().__init__(target)
        self.keys = keys
        self.until = 0.0

    async def repeat(self, path: str, request: Message, interval_s: float = 0.0, workers: int = 1) -> None:
        await repeat(partial(self.attempt, path, request.SerializeToString()), self.until, interval_s, workers)

    async def flood(self, path: str, request: Message, interval_s: float) -> None:
        """Bursts of pipelined calls on two connections."""
        messages = [request.SerializeToString()] * BURST
        bursts = [partial(self.burst, path, messages, self.connect()) for _ in range(2)]
        await asyncio.gather(*(repeat(burst, self.until, interval_s) for burst in bursts))

    async def read_events(self, stream: Call, events: int) -> None:
        while events > 0:
            response = WatchResponse.FromString(await read(stream))
            if response.canceled:
                self.outcomes[f"watch cancelled: {response.cancel_reason or 'compacted'}"] += 1
                return
            events -= len(response.events)
        self.outcomes[OK] += 1


Steps = AsyncGenerator[None]


class Row(NamedTuple):
    steps: Callable[[Noise], Steps]
    keyspace: str = NOISY


def compare_keys(keys: int) -> Compare:
    return Compare(key=key_of(0), range_end=key_of(keys), target=Compare.VERSION, result=Compare.GREATER)


def _sorted_read(keys: int) -> RangeRequest:
    request = first_keys(keys)
    request.limit, request.sort_target, request.sort_order = 1, RangeRequest.CREATE, RangeRequest.DESCEND
    return request


def _watch_all(noise: Noise, **options: Any) -> WatchCreateRequest:
    return WatchCreateRequest(key=key_of(0), range_end=key_of(noise.keys), **options)


async def control(noise: Noise) -> Steps:
    yield
    await asyncio.sleep(noise.until - time.monotonic())


async def sorted_txn(noise: Noise) -> Steps:
    await noise.load(noise.keys)
    yield
    reads = [RequestOp(request_range=_sorted_read(noise.keys // 2))] * 64
    await noise.attempt(methods.TXN, TxnRequest(success=[_PUT, *reads]))


async def abandoned_hashes(noise: Noise) -> Steps:
    async def abandon(calls: int) -> None:
        for _ in range(calls):
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(noise.call(methods.HASH_KV, HashKVRequest()), 0.1)
            noise.outcomes[OK] += 1

    await noise.load(noise.keys)
    yield
    await asyncio.gather(*(abandon(30) for _ in range(5)))


async def range_compares(noise: Noise, *, writes: bool) -> Steps:
    await noise.load(noise.keys)
    yield
    await noise.repeat(methods.TXN, TxnRequest(compare=[compare_keys(noise.keys)], success=[_PUT] * writes))


async def sorted_reads(noise: Noise) -> Steps:
    await noise.load(noise.keys)
    yield
    await noise.repeat(methods.RANGE, _sorted_read(noise.keys), workers=4)


async def lists(noise: Noise) -> Steps:
    await noise.load(noise.keys)
    yield
    await noise.repeat(methods.RANGE, first_keys(noise.keys), 0.5, workers=4)


async def snapshots(noise: Noise) -> Steps:
    async def save() -> None:
        stream = noise.channel.stream(methods.SNAPSHOT)
        await stream.send(b"")
        stream.half_close()
        async for _ in stream:
            pass
        noise.outcomes[OK] += 1

    await noise.load(noise.keys)
    yield
    await repeat(save, noise.until, 1.0)


async def catch_up(noise: Noise) -> Steps:
    async def replay() -> None:
        await noise.read_events(await noise.watch([_watch_all(noise, start_revision=start, prev_kv=True)]), noise.keys)

    start = (await noise.count(1)).header.revision + 1
    await noise.load(noise.keys, await noise.grant())
    yield
    await asyncio.gather(replay(), replay())


async def get_flood(noise: Noise) -> Steps:
    yield
    await noise.flood(methods.RANGE, RangeRequest(key=b"marker"), 1.0)


async def put_flood(noise: Noise) -> Steps:
    yield
    await noise.flood(methods.PUT, _PUT.request_put, 1.0)


async def status_flood(noise: Noise) -> Steps:
    yield
    await noise.flood(methods.STATUS, StatusRequest(), 2.0)


async def keep_alive_flood(noise: Noise) -> Steps:
    messages = [LeaseKeepAliveRequest(ID=await noise.grant()).SerializeToString() for _ in range(100)] * (BURST // 100)

    async def renew(stream: Call) -> None:
        await exchange(stream, messages)
        noise.outcomes[OK] += len(messages)

    streams = [noise.connect().stream(methods.KEEP_ALIVE) for _ in range(4)]
    yield
    await asyncio.gather(*(repeat(partial(renew, stream), noise.until, 1.0) for stream in streams))


async def large_puts(noise: Noise) -> Steps:
    yield
    await noise.repeat(methods.PUT, PutRequest(key=b"large", value=os.urandom(1_570_000)), 2.0, workers=24)


async def nested_txns(noise: Noise) -> Steps:
    """Three levels of 42 operations are within the limit of 128."""

    def nested(start: int, size: int) -> RequestOp:
        if size == 1:
            return RequestOp(request_put=PutRequest(key=b"n%x" % start))
        return RequestOp(
            request_txn=TxnRequest(success=[nested(start + n * size // 42, size // 42) for n in range(42)])
        )

    request = nested(0, 42**3).request_txn
    yield
    await noise.repeat(methods.TXN, request, 2.0)


async def connections(noise: Noise) -> Steps:
    async def reconnect() -> None:
        channels = [noise.connect() for _ in range(CONNECTIONS)]
        await asyncio.gather(*(noise.attempt(methods.RANGE, RangeRequest(key=b"marker"), item) for item in channels))
        await asyncio.gather(*(channel.close() for channel in channels))

    yield
    await repeat(reconnect, noise.until, 2.0)


async def logins(noise: Noise) -> Steps:
    """With wrong passwords, because a member remembers a match."""

    async def log_in() -> None:
        await noise.attempt(methods.AUTHENTICATE, AuthenticateRequest(name="root", password=os.urandom(8).hex()))

    with contextlib.suppress(RpcError):  # the row has run before
        await noise.call(methods.USER_ADD, AuthUserAddRequest(name="root", password="secret"))
        await noise.call(methods.USER_GRANT_ROLE, AuthUserGrantRoleRequest(user="root", role="root"))
        await noise.call(methods.AUTH_ENABLE, AuthEnableRequest())
    yield
    await repeat(log_in, noise.until, 0, workers=16)
    noise.outcomes[OK] = noise.outcomes.pop(errors.AUTH_FAILED.message, 0)


async def lock_waiters(noise: Noise) -> Steps:
    """Hundreds of clients queue for one lock, and disconnect together."""
    requests = [LockRequest(name=b"lock", lease=await noise.grant()).SerializeToString() for _ in range(500)]
    yield
    channel = noise.connect()
    waiting = asyncio.create_task(noise.burst(methods.LOCK, requests, channel))
    await asyncio.sleep((noise.until - time.monotonic()) / 2)
    await channel.close()
    await waiting
    noise.outcomes = Counter({OK: len(requests)})


async def watch_churn(noise: Noise) -> Steps:
    creates = [WatchCreateRequest(key=b"w%d" % n, watch_id=n) for n in range(1, WATCHES + 1)]
    cancels = [WatchRequest(cancel_request=WatchCancelRequest(watch_id=item.watch_id)) for item in creates]

    async def churn() -> None:
        await exchange(await noise.watch(creates), [cancel.SerializeToString() for cancel in cancels])
        (await noise.watch(creates)).cancel()
        noise.outcomes[OK] += 1

    yield
    await repeat(churn, noise.until, 2.0)


async def watch_streams(noise: Noise, *, streams: int, watches: int, is_one_key: bool = False) -> Steps:
    """Many streams on one connection, as jetcd opens them. One key is written, and then the connection closes."""
    channel = noise.connect()

    async def open_stream(number: int) -> Call:
        keys = [b"w" if is_one_key else b"w%d/%d" % (number, n) for n in range(watches)]
        return await noise.watch([WatchCreateRequest(key=key) for key in keys], channel)

    for start in range(0, streams, OPENING_STREAMS):
        await asyncio.gather(*map(open_stream, range(start, start + OPENING_STREAMS)))
    yield
    await noise.attempt(methods.PUT, PutRequest(key=b"w"))
    await asyncio.sleep((noise.until - time.monotonic()) / 4)
    await channel.close()
    await asyncio.sleep(noise.until - time.monotonic())


async def watched_by_fleet(noise: Noise, *, value_bytes: int) -> Steps:
    """Each of many connections watches the same key. They do not decode its events, to leave the probe CPU time."""
    streams: list[Call] = []
    for _ in range(FLEET // OPENING_STREAMS):
        opening = (noise.watch([WatchCreateRequest(key=b"w")], noise.connect()) for _ in range(OPENING_STREAMS))
        streams += await asyncio.gather(*opening)

    async def put() -> None:
        await noise.attempt(methods.PUT, PutRequest(key=b"w", value=bytes(value_bytes)))
        for stream in streams:
            await read(stream)

    yield
    await repeat(put, noise.until, 1.0)


async def watched_puts(
    noise: Noise, creates: Sequence[WatchCreateRequest], txns: Sequence[TxnRequest], events: int
) -> Steps:
    stream = await noise.watch(creates)

    async def put() -> None:
        await noise.burst(methods.TXN, [txn.SerializeToString() for txn in txns])
        await noise.read_events(stream, events)

    yield
    await repeat(put, noise.until, 1.0)


def watched_keys(noise: Noise) -> Steps:
    """A put to each of the watched keys."""
    creates = [WatchCreateRequest(key=key_of(n)) for n in range(WATCHES)]
    return watched_puts(noise, creates, [put_keys(range(n, n + 1)) for n in range(WATCHES)], WATCHES)


def watched_prefix(noise: Noise) -> Steps:
    """Ten puts, each of which all watches receive."""
    return watched_puts(noise, [_watch_all(noise)] * WATCHES, [put_keys(range(1))] * 10, 10 * WATCHES)


def watched_ranges(noise: Noise) -> Steps:
    """One transaction, whose keys are all in a thousand different ranges."""
    creates = [WatchCreateRequest(key=key_of(0), range_end=key_of(TXN_OPS + n)) for n in range(1000)]
    return watched_puts(noise, creates, [put_keys(range(TXN_OPS))], TXN_OPS * len(creates))


async def progress_requests(noise: Noise) -> Steps:
    stream = await noise.watch([WatchCreateRequest(key=b"w%d" % n) for n in range(WATCHES)])
    request = WatchRequest(progress_request=WatchProgressRequest()).SerializeToString()

    async def request_progress() -> None:
        for _ in range(100):
            await stream.send(request)
        await read(stream)
        stream.clear_pending()
        noise.outcomes[OK] += 1

    yield
    await repeat(request_progress, noise.until, 0.2)


async def lease_lists(noise: Noise) -> Steps:
    for _ in range(noise.keys // 4 // 1000):
        await noise.burst(methods.LEASE_GRANT, [LeaseGrantRequest(TTL=3600).SerializeToString()] * 1000)
    yield
    await noise.repeat(methods.LEASE_LEASES, LeaseLeasesRequest(), 0.2)


async def lease_keys(noise: Noise) -> Steps:
    """Lists the keys of a lease, and revokes it."""
    lease = await noise.grant()
    await noise.load(noise.keys, lease)
    yield
    await noise.attempt(methods.TIME_TO_LIVE, LeaseTimeToLiveRequest(ID=lease, keys=True))
    await noise.attempt(methods.LEASE_REVOKE, LeaseRevokeRequest(ID=lease))


async def delete(noise: Noise, *, prev_kv: bool = False) -> Steps:
    await noise.load(noise.keys)
    yield
    request = DeleteRangeRequest(key=key_of(0), range_end=key_of(noise.keys), prev_kv=prev_kv)
    await noise.attempt(methods.DELETE_RANGE, request)


async def watched_delete(noise: Noise) -> Steps:
    """The watch must get its events although the revision is compacted at once."""

    async def delete_and_compact() -> None:
        request = DeleteRangeRequest(key=key_of(0), range_end=key_of(noise.keys))
        revision = DeleteRangeResponse.FromString(await noise.call(methods.DELETE_RANGE, request)).header.revision
        await noise.attempt(methods.TXN, TxnRequest(success=[_PUT]))
        await noise.attempt(methods.COMPACT, CompactionRequest(revision=revision + 1))

    await noise.load(noise.keys)
    stream = await noise.watch([_watch_all(noise, prev_kv=True)])
    yield
    await asyncio.gather(delete_and_compact(), noise.read_events(stream, noise.keys))


async def compaction(noise: Noise) -> Steps:
    await noise.load(noise.keys)
    await noise.call(methods.DELETE_RANGE, DeleteRangeRequest(key=key_of(0), range_end=key_of(noise.keys)))
    revision = (await noise.count(1)).header.revision
    yield
    await noise.attempt(methods.COMPACT, CompactionRequest(revision=revision, physical=True))


ROWS: dict[str, Row] = {
    "control": Row(control),
    "catch-up": Row(catch_up),
    "sorted-txn": Row(sorted_txn),
    "abandoned-hashes": Row(abandoned_hashes),
    "range-compare": Row(partial(range_compares, writes=True)),
    "read-only-compare": Row(partial(range_compares, writes=False)),
    "sorted-reads": Row(sorted_reads),
    "lists": Row(lists),
    "snapshots": Row(snapshots),
    "get-flood": Row(get_flood),
    "put-flood": Row(put_flood),
    "status-flood": Row(status_flood),
    "keep-alive-flood": Row(keep_alive_flood),
    "connections": Row(connections),
    "logins": Row(logins, SECURED),
    "lock-waiters": Row(lock_waiters),
    "watch-churn": Row(watch_churn),
    "watch-streams": Row(partial(watch_streams, streams=20_000, watches=1)),
    "watch-streams-one-key": Row(partial(watch_streams, streams=20_000, watches=1, is_one_key=True)),
    "full-watch-streams": Row(partial(watch_streams, streams=200, watches=250)),
    "fleet-events": Row(partial(watched_by_fleet, value_bytes=100)),
    "fleet-large-events": Row(partial(watched_by_fleet, value_bytes=50_000)),
    "watched-keys": Row(watched_keys),
    "watched-prefix": Row(watched_prefix),
    "watched-ranges": Row(watched_ranges),
    "progress-requests": Row(progress_requests),
    "delete": Row(delete),
    "compaction": Row(compaction),
    "delete-prev-kv": Row(partial(delete, prev_kv=True)),
    "watched-delete": Row(watched_delete),
    "lease-keys": Row(lease_keys),
    "lease-lists": Row(lease_lists),
    "nested-txns": Row(nested_txns),
    "large-puts": Row(large_puts),
    "default-flood": Row(put_flood, DEFAULT),
    "default-delete": Row(delete, DEFAULT),
}
"""Rows that keep the keys come first, so that they are loaded once for all of them."""


class NoiseProcess:
    """The state of the noisy process between `prepare` and `run`."""

    runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
    noise: Noise
    steps: Steps


def prepare(name: str, target: Target, keys: int) -> None:
    async def start() -> None:
        noise = NoiseProcess.noise = Noise(target, keys)
        NoiseProcess.steps = ROWS[name].steps(noise)
        await anext(NoiseProcess.steps)
        noise.outcomes.clear()

    NoiseProcess.runner.run(start())


def run(duration_s: float) -> Counter[str]:
    """Makes the prepared row's noise. Returns the outcomes of its calls."""

    async def finish() -> None:
        noise.until = time.monotonic() + duration_s
        try:
            await anext(NoiseProcess.steps, None)
        except RpcError as error:
            noise.outcomes[error.text] += 1
        finally:
            await noise.close()

    noise = NoiseProcess.noise
    NoiseProcess.runner.run(finish())
    return noise.outcomes
