"""Members that refuse or are gone, beside one that serves: renewals, logins and long replies find it."""

import asyncio
import time
from contextlib import asynccontextmanager
from functools import partial

import pytest

from kvorum import AsyncClient, Client, Closed, Timeout, Unavailable, errors
from kvorum.client import api
from kvorum.errors import Code
from kvorum.methods import AUTHENTICATE, KEEP_ALIVE, LEASE_GRANT, LEASE_REVOKE, RANGE, SNAPSHOT
from kvorum.pb import rpc_pb2 as rpc
from kvorum.wire.server import Server


class Member:
    """One whose answers a test scripts."""

    def __init__(self):
        self.has_leader = True
        self.stands_still = False
        self.renewals = []
        """The streams of renewals that were opened."""
        self.logins = []
        """Those that wait for an answer."""
        self.logged_in = 0
        self.snapshots = 0
        self.breaks_after = None
        """So many replies of a snapshot come before the member is gone."""

    def grant(self, connection, stream_id, _head, message):
        request = rpc.LeaseGrantRequest.FromString(message)
        connection.reply(stream_id, rpc.LeaseGrantResponse(ID=request.ID, TTL=request.TTL).SerializeToString())

    def revoke(self, connection, stream_id, _head, _message):
        connection.reply(stream_id, rpc.LeaseRevokeResponse().SerializeToString())

    def read(self, connection, stream_id, _head, _message):
        if not self.stands_still:
            connection.reply(stream_id, rpc.RangeResponse().SerializeToString())

    def authenticate(self, connection, stream_id, _head, _message):
        self.logged_in += 1
        self.logins.append(
            partial(connection.reply, stream_id, rpc.AuthenticateResponse(token="t").SerializeToString())
        )

    def snapshot(self, stream, _head):
        self.snapshots += 1
        return Snapshot(self, stream)

    def renew(self, stream, _head):
        self.renewals.append(stream)
        if not self.has_leader:
            stream.end(*errors.NO_LEADER)
        return Renewing(self, stream)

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
        self.listener.close()
        await self.server.shutdown(0)


class Renewing:
    """A stream of renewals."""

    def __init__(self, member, stream):
        self.member = member
        self.stream = stream

    def on_message(self, message):
        if not self.member.stands_still:
            lease = rpc.LeaseKeepAliveRequest.FromString(message).ID
            self.stream.send(rpc.LeaseKeepAliveResponse(ID=lease, TTL=60).SerializeToString())

    def on_half_close(self):
        self.stream.end()

    def on_cancel(self, reason): ...

    def on_writable(self): ...


class Snapshot:
    """A stream of two replies."""

    def __init__(self, member, stream):
        self.member = member
        self.stream = stream

    def on_message(self, _message):
        for number in range(2):
            if self.member.breaks_after == number:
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
        async with asyncio.timeout(30):
            yield started
    finally:
        for member in started:
            await member.stop()


async def until(condition):
    """The deadline of `members` bounds it."""
    while not condition():
        await asyncio.sleep(0.005)


def in_use(db, started):
    """The member that the client uses now, and the other."""
    return sorted(started, key=lambda member: member.address != db._core.current_endpoint)


def test_a_lease_is_renewed_where_there_is_a_leader():
    async def scenario():
        async with (
            members(2) as started,
            AsyncClient([one.address for one in started]) as db,
            db.lease(60) as lease,
        ):
            left, other = in_use(db, started)
            await until(lambda: left.renewals)
            left.lose_leader()
            await until(lambda: other.renewals)
            assert len(left.renewals) == 1
            assert lease.alive

    asyncio.run(scenario())


@pytest.mark.parametrize("trouble", [{"has_leader": False}, {"stands_still": True}])
def test_one_renewal_goes_where_a_member_serves(trouble):
    async def scenario():
        async with members(2) as started, AsyncClient([one.address for one in started], timeout=20) as db:
            left, other = in_use(db, started)
            vars(left).update(trouble)
            assert await db.renew_lease(7) == 60
            assert (len(left.renewals), len(other.renewals)) == (1, 1)

    asyncio.run(scenario())


def test_renewals_pause_while_nobody_has_a_leader():
    async def scenario():
        async with members(2) as started, AsyncClient([one.address for one in started]) as db:
            for member in started:
                member.has_leader = False
            began_at = time.monotonic()
            async with db.lease(60):
                await until(lambda: sum(len(member.renewals) for member in started) >= 6)
            assert time.monotonic() - began_at > 0.25  # 0.02 s, doubled each time, and at least half of that

    asyncio.run(scenario())


async def watched(db):
    async with db.watch("a"):
        raise AssertionError


async def scanned(db):
    return [item async for item in db.scan(prefix="a")]


CALLS = {
    "get": lambda db: db.get("a"),
    "put": lambda db: db.put("a", "x", if_revision=0),
    "scan": scanned,
    "watch": watched,
    "lease": lambda db: db.lease(60).open(),
    "renew": lambda db: db.renew_lease(7),
    "queue": lambda db: db.queue("a").take_now(),
    "namespace": lambda db: db.namespace("n/").get("a"),
    "ordered": lambda db: db.ordered().get("a"),
    "leasing": lambda db: db.leasing("l/").get("a"),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_a_deadline_holds_while_another_caller_logs_in(call):
    """The client's own, which every call has that says nothing."""

    async def scenario():
        async with members(1) as [member], AsyncClient(member.address, user="u", password="p", timeout=0.05) as db:
            patient = asyncio.create_task(db.get("a", timeout=20))
            await until(lambda: member.logins)
            with pytest.raises((Timeout, Unavailable)):
                await call(db)
            assert not patient.done()
            member.logins[0]()
            await patient
            assert member.logged_in == 1

    asyncio.run(scenario())


def test_the_deadline_of_a_blocking_call_holds_while_another_thread_logs_in():
    async def scenario():
        async with members(1) as [member]:
            with Client(member.address, user="u", password="p", timeout=0.05) as db:
                patient = asyncio.create_task(asyncio.to_thread(db.get, "a", timeout=20))
                await until(lambda: member.logins)
                with pytest.raises((Timeout, Unavailable)):
                    await asyncio.to_thread(db.get, "a")
                assert not patient.done()
                for answer in member.logins:
                    answer()
                await patient

    asyncio.run(scenario())


def test_without_a_deadline_a_call_waits_for_its_login(monkeypatch):
    async def scenario():
        monkeypatch.setattr("kvorum.client.core.DEFAULT_TIMEOUT_S", 0.05)
        async with members(1) as [member], AsyncClient(member.address, user="u", password="p") as db:
            patient = asyncio.create_task(db.get("a", timeout=None))
            await until(lambda: len(member.logins) > 1)
            member.logins[-1]()
            await patient

    asyncio.run(scenario())


def test_a_login_outlives_the_deadline_of_who_began_it():
    async def scenario():
        async with members(1) as [member], AsyncClient(member.address, user="u", password="p") as db:
            hasty = asyncio.create_task(db.get("a", timeout=0.2))
            await until(lambda: member.logins)
            patient = asyncio.create_task(db.get("a", timeout=20))
            with pytest.raises((Timeout, Unavailable)):  # the latter if it was over before there was a connection
                await hasty
            member.logins[0]()
            await patient
            assert member.logged_in == 1

    asyncio.run(scenario())


def test_closing_ends_the_wait_for_a_login():
    async def scenario():
        async with members(1) as [member]:
            db = AsyncClient(member.address, user="u", password="p")
            waiting = asyncio.create_task(db.get("a"))
            await until(lambda: member.logins)
            await db.close()
            with pytest.raises(Closed):
                await waiting

    asyncio.run(scenario())


async def blobs(db):
    return [reply.blob async for reply in db.replies(api.SNAPSHOT, rpc.SnapshotRequest())]


def test_long_replies_begin_where_a_member_serves():
    async def scenario():
        async with members(3) as started, AsyncClient([one.address for one in started]) as db:
            left, *others = in_use(db, started)
            await left.stop()
            others[0].breaks_after = 0
            for _ in range(2):
                assert await blobs(db) == [b"0", b"1"]
            others[1].breaks_after = 0
            with pytest.raises(Unavailable):
                await blobs(db)

    asyncio.run(scenario())


def test_long_replies_that_have_begun_are_not_begun_again():
    async def scenario():
        async with members(2) as started, AsyncClient([one.address for one in started]) as db:
            left, other = in_use(db, started)
            left.breaks_after = 1
            with pytest.raises(Unavailable):
                await blobs(db)
            assert (left.snapshots, other.snapshots) == (1, 0)

    asyncio.run(scenario())
