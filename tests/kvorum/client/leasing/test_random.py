"""Random calls through proxies that lease keys are linearizable."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum.base.protocol.methods import DELETE_RANGE, PUT, RANGE, TXN
from kvorum.client.leasing.session import TTL_S
from kvorum.errors import Code
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from tests.kvorum.client.leasing.world import World, put

pytestmark = pytest.mark.slow

KEYS = (b"a", b"a/1", b"a/2", b"b")


class History:
    """Checks every read: it must return a state that the key had at or after the start of the read."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.known = dict.fromkeys(KEYS, 0)
        """For each key, the revision of the latest change that any client has seen."""

    def states(self, key: bytes, first: int) -> list[KeyValue | None]:
        """The states of a key from revision `first` on."""
        versions = [version for version in self.world.cluster.model.versions if version.key == key]
        before = [version.kv for version in versions if version.main <= first]
        return [before[-1] if before else None, *[version.kv for version in versions if version.main > first]]

    def check_read(self, key: bytes, known: int, kv: KeyValue | None) -> None:
        assert kv in self.states(key, known), (key, known, kv)
        if kv is not None:
            self.known[key] = max(self.known[key], kv.mod_revision)


@pytest.mark.rotating
@pytest.mark.parametrize("seed", range(25))
def test_random_calls_through_three_leasing_proxies_are_linearizable(seed: int) -> None:
    world = World(3, seed)
    rng, history = world.rng, History(world)
    finished_clients = 0

    def assert_caches_are_current() -> None:
        live = world.cluster.model.live()
        for proxy in world.proxies:
            for key in KEYS:
                cached = proxy.cached(key)
                if cached is not None:
                    found = RangeResponse.FromString(cached)
                    assert (found.kvs[0] if found.kvs else None) == live.get(key), key

    world.clock.after_each = assert_caches_are_current

    def client(number: int, remaining: int) -> None:
        nonlocal finished_clients
        if not remaining:
            finished_clients += 1
            return
        proxy, key = rng.choice(world.proxies), rng.choice(KEYS)
        known = dict(history.known)
        value = b"%d.%d" % (number, remaining)
        written: list[bytes] = []
        request: Any
        match rng.choice(("get", "get", "get", "get", "put", "put", "delete", "range", "txn")):
            case "get":
                path, request = RANGE, RangeRequest(key=key)
            case "put":
                path, request = PUT, PutRequest(key=key, value=value)
                written = [key]
            case "delete":
                path, request = DELETE_RANGE, DeleteRangeRequest(key=key)
                written = [key]
            case "range":
                path = DELETE_RANGE
                request = DeleteRangeRequest(key=b"a/", range_end=b"a0")
                written = [b"a/1", b"a/2"]
            case _:
                other = rng.choice(KEYS)
                guard = Compare(key=other, target=Compare.VERSION, result=Compare.GREATER, version=0)
                read = RequestOp(request_range=RangeRequest(key=other))
                change = RequestOp(request_put=PutRequest(key=key, value=value))
                path = TXN
                request = TxnRequest(compare=[guard], success=[change], failure=[read])

        def on_done(code: int, reply: bytes) -> None:
            if code == 0 and path == RANGE:
                found = RangeResponse.FromString(reply)
                history.check_read(key, known[key], found.kvs[0] if found.kvs else None)
            elif code == 0 and path == TXN:
                response = TxnResponse.FromString(reply)
                if response.succeeded:
                    history.known[key] = max(history.known[key], response.header.revision)
                else:
                    found = response.responses[0].response_range
                    assert not found.kvs
                    history.check_read(other, known[other], None)
            elif code == 0:
                header = (PutResponse if path == PUT else DeleteRangeResponse).FromString(reply).header
                for written_key in written:
                    history.known[written_key] = max(history.known[written_key], header.revision)
            else:
                assert code in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED)
            world.clock.call_later(rng.expovariate(10.0), lambda: client(number, remaining - 1))

        proxy.start_call(path, request, on_done)

    for number in range(4):
        client(number, 40)

    def inject_fault() -> None:
        if finished_clients == 4:
            return
        world.clock.call_later(rng.uniform(0.5, 5.0), inject_fault)
        proxy = rng.choice(world.proxies)
        match rng.randrange(4):
            case 0:
                proxy.upstream.drop_streams()
            case 1:
                proxy.upstream.loss_rate = 0.2
            case 2:
                proxy.upstream.slow_rate = 0.1
            case _:
                for any_proxy in world.proxies:
                    any_proxy.upstream.loss_rate = any_proxy.upstream.slow_rate = 0.0

    if seed % 5:
        inject_fault()
    world.clock.run(lambda: finished_clients == 4, 5000.0)
    for proxy in world.proxies:
        proxy.upstream.loss_rate = proxy.upstream.slow_rate = 0.0
    world.clock.advance(3 * TTL_S)
    for key in KEYS:  # after any faults, every key is writable through every proxy
        for proxy in world.proxies:
            put(proxy, key, b"last")
    assert all(not proxy.transport.waiting and not proxy.transport.waiting_writes for proxy in world.proxies)
    assert sum(proxy.transport.ownership.hits for proxy in world.proxies) > 0
