"""Failover with scripted members: lease renewals, logins and server streams move to a member that can serve them."""

import asyncio
import time
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest

from kvorum import AsyncClient, Client, Closed, EtcdError, Timeout, Unavailable, errors
from kvorum.base.protocol.methods import AUTHENTICATE, KEEP_ALIVE, LEASE_GRANT, LEASE_REVOKE, RANGE, SNAPSHOT
from kvorum.base.wire.server import Server
from kvorum.client import api
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc
from loadtest.harness.peer_links import close_listener
from tests.virtual_time import run
from tests.waiting import poll_until


class Member:
    """A member whose responses the test scripts."""

    def __init__(self):
        self.has_leader = True
        self.is_hung = False
        self.renewals = []
        """The keep-alive streams that were opened."""
        self.logins = []
        """Callbacks that respond to the pending logins."""
        self.login_count = 0
        self.snapshots = 0
        self.fails_after = None
        """The number of snapshot responses after which the stream fails."""

    def grant(self, call, _head, message):
        request = rpc.LeaseGrantRequest.FromString(message)
        call.reply(rpc.LeaseGrantResponse(ID=request.ID, TTL=request.TTL).SerializeToString())

    def revoke(self, call, _head, _message):
        call.reply(rpc.LeaseRevokeResponse().SerializeToString())

    def read(self, call, _head, _message):
        if not self.is_hung:
            call.reply(rpc.RangeResponse().SerializeToString())

    def authenticate(self, call, _head, _message):
        self.login_count += 1
        self.logins.append(partial(call.reply, rpc.AuthenticateResponse(token="t").SerializeToString()))

    def snapshot(self, stream, _head):
        self.snapshots += 1
        return SnapshotHandler(self, stream)

    def renew(self, stream, _head):
        self.renewals.append(stream)
        if not self.has_leader:
            stream.end(*errors.NO_LEADER)
        return KeepAliveHandler(self, stream)

    def lose_leader(self):
        self.has_leader = False
        for stream in self.renewals:
            stream.end(*errors.NO_LEADER)

    async def start(self):
        self.server = Server(
            unary={
                AUTHENTICATE: self.authenticate,
                LEASE_GRANT: self.grant,
                LEASE_REVOKE: self.revoke,
                RANGE: self.read,
            },
            streams={KEEP_ALIVE: self.renew, SNAPSHOT: self.snapshot},
        )
        loop = asyncio.get_running_loop()
        self.listener = await loop.create_server(self.server.protocol_factory, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{self.listener.sockets[0].getsockname()[1]}"

    async def stop(self):
        await close_listener(self.listener)
        await self.server.shutdown(0)


class KeepAliveHandler:
    """A keep-alive stream."""

    def __init__(self, member, stream):
        self.member = member
        self.stream = stream

    def on_message(self, message):
        if not self.member.is_hung:
            lease = rpc.LeaseKeepAliveRequest.FromString(message).ID
            self.stream.send(rpc.LeaseKeepAliveResponse(ID=lease, TTL=60).SerializeToString())

    def on_half_close(self):
        self.stream.end()

    def on_cancel(self, reason): ...

    def on_writable(self): ...


class SnapshotHandler:
    """A snapshot stream of two responses."""

    def __init__(self, member, stream):
        self.member = member
        self.stream = stream

    def on_message(self, _message):
        for number in range(2):
            if self.member.fails_after == number:
                self.stream.end(Code.UNAVAILABLE, "going")
                return
            self.stream.send(rpc.SnapshotResponse(blob=b"%d" % number).SerializeToString())
        self.stream.end()

    def on_half_close(self): ...

    def on_cancel(self, reason): ...

    def on_writable(self): ...


@asynccontextmanager
async def members(count):
    started = [Member() for _ in range(count)]
    for member in started:
        await member.start()
    try:
        yield started
    finally:
        for member in started:
            await member.stop()


def current_first(db, started):
    """The members, starting with the one that the client currently uses."""
    return sorted(started, key=lambda member: member.address != db._core.current_endpoint)


def test_lease_keep_alive_moves_away_from_member_that_lost_its_leader():
    async def scenario():
        async with (
            members(2) as started,
            AsyncClient([one.address for one in started]) as db,
            db.lease(60) as lease,
        ):
            current, other = current_first(db, started)
            await poll_until(lambda: current.renewals)
            current.lose_leader()
            await poll_until(lambda: other.renewals)
            assert len(current.renewals) == 1
            assert lease.alive

    run(scenario)


@pytest.mark.parametrize("failure", [{"has_leader": False}, {"is_hung": True}])
def test_single_lease_renewal_fails_over_from_leaderless_or_hung_member(failure):
    async def scenario():
        async with members(2) as started, AsyncClient([one.address for one in started], timeout=20) as db:
            current, other = current_first(db, started)
            vars(current).update(failure)
            assert await db.renew_lease(7) == 60
            assert (len(current.renewals), len(other.renewals)) == (1, 1)

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("callers", "timeout_s", "pause_s"), [(1, 0.3, 0), (64, 0.3, 0), (1, 0.3, 0.3), (1, 0.1, 0.3)])
@pytest.mark.parametrize("is_cancelled", [False, True], ids=["deadline", "cancellation"])
def test_client_whose_calls_keep_timing_out_fails_over_from_a_hung_member(callers, timeout_s, pause_s, is_cancelled):
    async def read_until_served(db):
        while True:
            with suppress(EtcdError, TimeoutError):
                async with asyncio.timeout(timeout_s if is_cancelled else None):
                    return await db.get("k", timeout=None if is_cancelled else timeout_s)
            await asyncio.sleep(pause_s)

    async def scenario():
        async with members(2) as started, AsyncClient([one.address for one in started]) as db:
            current_first(db, started)[0].is_hung = True
            async with asyncio.timeout(4):
                assert await asyncio.gather(*(read_until_served(db) for _ in range(callers))) == [None] * callers

    run(scenario)


def test_lease_keep_alive_backs_off_while_no_member_has_a_leader():
    async def scenario():
        async with members(2) as started, AsyncClient([one.address for one in started]) as db:
            for member in started:
                member.has_leader = False
            began_at = time.monotonic()
            async with db.lease(60):
                await poll_until(lambda: sum(len(member.renewals) for member in started) >= 6)
            assert time.monotonic() - began_at > 0.25  # 0.02 s, doubled each time, and at least half of that

    run(scenario)


async def open_watch(db):
    async with db.watch("a"):
        raise AssertionError


async def scan_all(db):
    return [item async for item in db.scan(prefix="a")]


CALLS = {
    "get": lambda db: db.get("a"),
    "put": lambda db: db.put("a", "x", if_revision=0),
    "scan": scan_all,
    "watch": open_watch,
    "lease": lambda db: db.lease(60).open(),
    "renew": lambda db: db.renew_lease(7),
    "queue": lambda db: db.queue("a").take_now(),
    "namespace": lambda db: db.namespace("n/").get("a"),
    "ordered": lambda db: db.ordered().get("a"),
    "leasing": lambda db: db.leasing("l/").get("a"),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_call_times_out_while_another_callers_login_is_pending(call):
    """The deadline is the client's default, which applies to every call without its own timeout."""

    async def scenario():
        async with members(1) as [member], AsyncClient(member.address, user="u", password="p", timeout=0.05) as db:
            long_call = asyncio.create_task(db.get("a", timeout=20))
            await poll_until(lambda: member.logins)
            with pytest.raises((Timeout, Unavailable)):
                await call(db)
            assert not long_call.done()
            member.logins[0]()
            await long_call
            assert member.login_count == 1

    run(scenario)


def test_blocking_call_times_out_while_another_threads_login_is_pending():
    async def scenario():
        async with members(1) as [member]:
            with Client(member.address, user="u", password="p", timeout=0.05) as db:
                long_call = asyncio.create_task(asyncio.to_thread(db.get, "a", timeout=20))
                await poll_until(lambda: member.logins)
                with pytest.raises((Timeout, Unavailable)):
                    await asyncio.to_thread(db.get, "a")
                assert not long_call.done()
                for respond in member.logins:
                    respond()
                await long_call

    run(scenario)


def test_call_without_deadline_retries_a_timed_out_login(monkeypatch):
    async def scenario():
        monkeypatch.setattr("kvorum.client.core.DEFAULT_TIMEOUT_S", 0.05)
        async with members(1) as [member], AsyncClient(member.address, user="u", password="p") as db:
            long_call = asyncio.create_task(db.get("a", timeout=None))
            await poll_until(lambda: len(member.logins) > 1)
            while not long_call.done():  # any login may time out before its response is read
                member.logins[-1]()
                await asyncio.wait([long_call], timeout=0.005)
            await long_call

    run(scenario)


def test_concurrent_calls_share_one_login():
    async def scenario():
        async with members(1) as [member], AsyncClient(member.address, user="u", password="p") as db:
            calls = asyncio.gather(*(db.get("a") for _ in range(50)))
            await poll_until(lambda: member.logins)
            member.logins[0]()
            await calls
            await db.get("a")
            assert member.login_count == 1

    run(scenario)


def test_shared_login_survives_timeout_of_the_call_that_started_it():
    async def scenario():
        async with members(1) as [member], AsyncClient(member.address, user="u", password="p") as db:
            short_call = asyncio.create_task(db.get("a", timeout=0.2))
            await poll_until(lambda: member.logins)
            long_call = asyncio.create_task(db.get("a", timeout=20))
            with pytest.raises((Timeout, Unavailable)):  # the latter if it timed out while connecting
                await short_call
            member.logins[0]()
            await long_call
            assert member.login_count == 1

    run(scenario)


def test_close_fails_calls_waiting_for_a_login():
    async def scenario():
        async with members(1) as [member]:
            db = AsyncClient(member.address, user="u", password="p")
            waiting = asyncio.create_task(db.get("a"))
            await poll_until(lambda: member.logins)
            await db.close()
            with pytest.raises(Closed):
                await waiting

    run(scenario)


async def blobs(db):
    return [reply.blob async for reply in db.replies(api.SNAPSHOT, rpc.SnapshotRequest())]


def test_snapshot_stream_fails_over_before_its_first_response():
    async def scenario():
        async with members(3) as started, AsyncClient([one.address for one in started]) as db:
            current, *others = current_first(db, started)
            await current.stop()
            others[0].fails_after = 0
            for _ in range(2):
                assert await blobs(db) == [b"0", b"1"]
            others[1].fails_after = 0
            with pytest.raises(Unavailable):
                await blobs(db)

    run(scenario)


@pytest.mark.slow
def test_snapshot_stream_is_not_retried_after_its_first_response():
    async def scenario():
        async with members(2) as started, AsyncClient([one.address for one in started]) as db:
            current, other = current_first(db, started)
            current.fails_after = 1
            with pytest.raises(Unavailable):
                await blobs(db)
            assert (current.snapshots, other.snapshots) == (1, 0)

    run(scenario)
