"""Callers with different tokens share lists, watches and a keep-alive stream of a real proxy and real members."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count
from typing import Any

import pytest

from kvorum import errors
from kvorum.base.protocol.relayed_renewals import PER_RENEWAL_TOKEN
from kvorum.errors import Status
from kvorum.pb.rpc_pb2 import (
    AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
    CompactionRequest,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    StatusRequest,
)
from loadtest.harness.cluster import status
from loadtest.harness.launcher import Kind, Server, wait_until
from tests.calls import Api
from tests.differential.realm import Realm, read, read_write
from tests.linearizability.check import check
from tests.linearizability.history import History, Operation, Revision, Session, is_rejection
from tests.metrics import proxy_metrics
from tests.proxy.watch.messages import create, events_of
from tests.servers import start_kvorum, start_kvorum_cluster, start_proxy

pytestmark = pytest.mark.live

LIST = RangeRequest(key=b"k", range_end=b"l")


def proxy_metric(proxy: Server, name: str) -> float:
    return proxy_metrics(proxy.address)[f"kvorum_grpc_proxy_{name}"]


def log_in(realm: Realm, name: str) -> list[tuple[str, str]]:
    return [("token", realm.token(name, "secret"))]


@pytest.fixture(scope="module")
def realm() -> Iterator[Realm]:
    with start_kvorum() as server:
        realm = Realm(Kind.KVORUM, server.address)
        realm.enable_auth()
        realm.add_user("agent", read_write(b"k", b"l"))
        realm.add_user("narrow", read(b"k", b"k5"))
        yield realm
        realm.close()


@pytest.fixture(scope="module")
def proxy(realm: Realm) -> Iterator[Server]:
    with start_proxy([realm.address]) as server:
        yield server


@pytest.mark.parametrize(
    "value_bytes",
    [
        pytest.param(10, marks=pytest.mark.smoke),
        *(pytest.param(size, marks=pytest.mark.slow) for size in (100_000, 900_000)),
    ],
)
def test_list_is_shared_only_with_callers_that_may_read_all_of_it(
    realm: Realm, proxy: Server, value_bytes: int
) -> None:
    for key in (b"k1", b"k2", b"k9"):
        realm(PutRequest(key=key, value=bytes(value_bytes)))
    with ExitStack() as stack:
        agents = [stack.enter_context(Api(proxy.address, metadata=log_in(realm, "agent"))) for _ in range(3)]
        shared = proxy_metric(proxy, "shared_lists_total")

        def is_shared() -> bool:
            realm(PutRequest(key=b"other"))
            expected = realm(LIST)
            assert all(agent(LIST) == expected for agent in agents)
            return proxy_metric(proxy, "shared_lists_total") >= shared + len(agents)

        wait_until(is_shared, "lists are shared")
    with Api(proxy.address) as api:
        assert api.status(LIST, metadata=log_in(realm, "narrow")) == errors.PERMISSION_DENIED
        assert api.status(LIST, metadata=[("token", "forged.1")]) == errors.INVALID_AUTH_TOKEN
        assert api.status(LIST) == errors.USER_EMPTY


@pytest.mark.slow
def test_relayed_renewals_are_each_authorized_as_their_caller(realm: Realm, proxy: Server) -> None:
    lease = realm(LeaseGrantRequest(TTL=600)).ID
    realm(PutRequest(key=b"k0", lease=lease))
    request = LeaseKeepAliveRequest(ID=lease)
    denied = [
        (log_in(realm, "narrow"), errors.PERMISSION_DENIED),
        ([("token", "forged.1")], errors.INVALID_AUTH_TOKEN),
        ([("token", PER_RENEWAL_TOKEN)], errors.INVALID_AUTH_TOKEN),
        ([], errors.USER_EMPTY),
    ]
    with Api(proxy.address) as api, api.keep_alive(log_in(realm, "agent")) as allowed:
        for number, (metadata, error) in enumerate(denied):
            allowed.send(request)
            assert allowed.wait(lambda replies, number=number: replies[number:])[0].TTL == 600
            with api.keep_alive(metadata) as stream:
                stream.send(request)
                assert (stream.wait_closed(), stream.replies) == (error, [])


@pytest.mark.full
def test_shared_lists_on_three_members_are_linearizable_and_authorized() -> None:
    """Under writes, compactions, a user who loses and regains the permission, and the death of the proxy's member."""
    history, sessions, stopped = History(), count(), False
    revoked: list[tuple[float, float]] = []

    def call(api: Api, request: Any) -> Operation:
        began_s = time.monotonic()
        outcome = api.outcome(request)
        known = None if isinstance(outcome, Status) and not is_rejection(outcome) else outcome
        history.operations.append(
            operation := Operation(began_s, time.monotonic(), Session(0, next(sessions)), request, known)
        )
        return operation

    def list_until_stopped(api: Api) -> list[Operation]:
        operations, pinned = [], 0
        while not stopped:
            operations.append(call(api, LIST))
            if isinstance(outcome := operations[-1].outcome, RangeResponse):
                pinned = max(2, outcome.header.revision // 8 * 8 - 8)
                operations.append(call(api, RangeRequest(key=b"k", range_end=b"l", revision=pinned)))
        return operations

    with ExitStack() as stack:
        cluster = stack.enter_context(start_kvorum_cluster(3))
        proxy = stack.enter_context(start_proxy(cluster.addresses))
        with Api(proxy.address) as api:
            member_id = api(StatusRequest()).header.member_id
        victim, survivor, _ = sorted(cluster.running, key=lambda member: status(member).member_id != member_id)
        realm = Realm(Kind.KVORUM, survivor.address)
        stack.callback(realm.close)
        realm.enable_auth()
        for name in ("agent", "guest"):
            realm.add_user(name, read(b"k", b"l"))
        log = stack.enter_context(realm.root.watch(realm.root.metadata))
        log.send(create(key=b"\0", range_end=b"\0", start_revision=2))
        call(realm.root, PutRequest(key=b"k0"))
        apis = [
            stack.enter_context(Api(proxy.address, metadata=log_in(realm, name))) for name in ("guest", *["agent"] * 4)
        ]
        watches = [stack.enter_context(api.watch(api.metadata)) for api in apis[1:]]
        for watch in watches:
            watch.send(create(key=b"k", range_end=b"l", start_revision=2))
        with ThreadPoolExecutor(len(apis)) as pool:
            readers = [pool.submit(list_until_stopped, api) for api in apis]
            try:
                for number in range(8):
                    if number == 4:
                        victim.kill()
                        wait_until(lambda: call(realm.root, PutRequest(key=b"other")).outcome, "a write succeeds")
                    if number % 2:
                        realm(AuthUserRevokeRoleRequest(name="guest", role="guest"))
                    began_s = time.monotonic()
                    for write in range(12):
                        key = b"other" if write % 3 else b"k%d" % write
                        last = call(realm.root, PutRequest(key=key, value=b"%d" % number)).outcome.header.revision
                        operations = len(history.operations) + 10
                        wait_until(lambda operations=operations: len(history.operations) > operations, "more lists")
                    if number % 2:
                        revoked.append((began_s, time.monotonic()))
                        realm(AuthUserGrantRoleRequest(user="guest", role="guest"))
                    log.wait(lambda replies, last=last: events_of(replies)[last - 2 :])
                    call(realm.root, CompactionRequest(revision=last - 11))
            finally:
                stopped = True
        events = events_of(log.replies)
        history.revisions = [Revision(event.kv.mod_revision, (event,)) for event in events]
        assert check(history) == []
        guest = readers[0].result()
        while_revoked = [item for item in guest if any(a < item.began_s and item.ended_s < b for a, b in revoked)]
        assert while_revoked and not any(isinstance(item.outcome, RangeResponse) for item in while_revoked)
        assert any(isinstance(item.outcome, RangeResponse) for item in guest)
        assert all(reader.result() for reader in readers) and proxy_metric(proxy, "shared_lists_total")
        expected = [event for event in events if event.kv.key != b"other"]
        for watch in watches:
            watch.wait(lambda replies: len(events_of(replies)) >= len(expected))
            assert events_of(watch.replies) == expected
