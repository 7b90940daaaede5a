"""kvorum's proxy in front of etcd: locks, elections, snapshots and authentication."""

import hashlib
import threading
from collections.abc import Iterator

import pytest

from kvorum import errors
from kvorum.pb.election_pb2 import CampaignRequest, LeaderRequest, ResignRequest
from kvorum.pb.lock_pb2 import LockRequest, UnlockRequest
from kvorum.pb.rpc_pb2 import (
    AuthDisableRequest,
    AuthEnableRequest,
    AuthenticateRequest,
    AuthRoleAddRequest,
    AuthRoleGrantPermissionRequest,
    AuthUserAddRequest,
    AuthUserGrantRoleRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    SnapshotRequest,
)
from loadtest.harness.launcher import Server
from tests.calls import Api
from tests.servers import start_proxy
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(scope="module")
def proxy(etcd_server: Server) -> Iterator[Server]:
    with start_proxy([etcd_server.address]) as server:
        yield server


def test_lock_passes_to_next_waiter_skipping_timed_out_one(proxy: Server, api: Api, etcd_server: Server) -> None:
    first, second, third = (api(LeaseGrantRequest(TTL=60)).ID for _ in range(3))
    held = api(LockRequest(name=b"lock", lease=first))
    acquired: list[bytes] = []

    def acquire() -> None:
        with Api(proxy.address) as other:
            acquired.append(other(LockRequest(name=b"lock", lease=third)).key)

    def times_out_in_the_queue() -> bool:
        """etcd leaves the key behind if the deadline passes while it creates the key. The next attempt adopts it."""
        call = api.start_call(LockRequest(name=b"lock", lease=second), timeout_s=0.5)
        wait_for(lambda: api(RangeRequest(key=b"lock/%x" % second)).count or call.done)
        was_queued = not call.done
        outcome = call.outcome()
        assert isinstance(outcome, errors.Status) and "deadline" in outcome.message.lower()
        return was_queued

    wait_for(times_out_in_the_queue)
    waiting = threading.Thread(target=acquire)
    waiting.start()
    try:
        assert not acquired
        api(UnlockRequest(key=held.key))
    finally:
        waiting.join(DEADLINE_S)
    assert acquired == [b"lock/%x" % third], "the waiter that timed out does not block the lock"
    for lease in (first, second, third):
        api(LeaseRevokeRequest(ID=lease))


def test_campaign_leader_and_resign_work_through_proxy(api: Api) -> None:
    lease = api(LeaseGrantRequest(TTL=60)).ID
    won = api(CampaignRequest(name=b"election", lease=lease, value=b"me"))
    assert api(LeaderRequest(name=b"election")).kv.value == b"me"
    api(ResignRequest(leader=won.leader))
    assert api.status(LeaderRequest(name=b"election")).message == "election: no leader"


def test_snapshot_through_proxy_has_valid_checksum(api: Api) -> None:
    for n in range(20):
        api(PutRequest(key=b"snapshot/%d" % n, value=b"%d" % n * 10_000))
    parts = list(api.stream(SnapshotRequest()))
    database = b"".join(part.blob for part in parts)
    assert parts[-1].remaining_bytes == 0
    assert hashlib.sha256(database[:-32]).digest() == database[-32:]


def test_each_callers_token_is_forwarded_and_permissions_enforced(api: Api, proxy: Server) -> None:
    api(AuthRoleAddRequest(name="root"))
    api(AuthUserAddRequest(name="root", password="r"))
    api(AuthUserGrantRoleRequest(user="root", role="root"))
    api(AuthRoleAddRequest(name="few"))
    api(
        AuthRoleGrantPermissionRequest(name="few", perm={"permType": "READWRITE", "key": b"few/", "range_end": b"few0"})
    )
    api(AuthUserAddRequest(name="user", password="u"))
    api(AuthUserGrantRoleRequest(user="user", role="few"))
    api(AuthEnableRequest())
    root = (("token", api(AuthenticateRequest(name="root", password="r")).token),)
    try:
        user = (("token", api(AuthenticateRequest(name="user", password="u")).token),)
        assert api.status(PutRequest(key=b"few/a")) == errors.USER_EMPTY
        api(PutRequest(key=b"few/a", value=b"1"), metadata=user)
        assert api.status(PutRequest(key=b"many/a"), metadata=user) == errors.PERMISSION_DENIED
        api(PutRequest(key=b"many/a"), metadata=root)
        # One caller's response is not served to another from the cache.
        read = RangeRequest(key=b"many/a", serializable=True)
        assert len(api(read, metadata=root).kvs) == 1
        assert len(api(read, metadata=root).kvs) == 1
        assert api.status(read, metadata=user) == errors.PERMISSION_DENIED
        assert api.status(read) == errors.USER_EMPTY
        assert api.status(read, metadata=(("token", "wrong.1"),)) == errors.INVALID_AUTH_TOKEN
    finally:
        api(AuthDisableRequest(), metadata=root)
