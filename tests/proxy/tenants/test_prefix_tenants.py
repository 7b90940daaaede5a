"""`--namespaces-file`: tenants of one proxy, in front of a member."""

import itertools
import os
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from kvorum import errors
from kvorum.errors import Code, Status
from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    AuthEnableRequest,
    AuthUserListRequest,
    CompactionRequest,
    DefragmentRequest,
    DeleteRangeRequest,
    HashKVRequest,
    LeaseGrantRequest,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    MemberAddRequest,
    MemberListRequest,
    PutRequest,
    RangeRequest,
    SnapshotRequest,
    StatusRequest,
    TxnRequest,
    WatchCancelRequest,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from kvorum.proxy.callers.resolver import OTHER_PREFIX
from loadtest.harness import processes
from loadtest.harness.launcher import Port, Server
from tests.calls import Api
from tests.servers import start_in_process_proxy, start_proxy
from tests.waiting import DEADLINE_S, wait_for

FILE = """
tenants:
  - {name: alpha, namespace: alpha/, authorities: [alpha.test]}
  - {name: beta, namespace: beta/, authorities: [beta.test]}
  - name: small
    namespace: small/
    authorities: [small.test]
    limits: {keys: 3, bytes: 100}
  - name: slow
    namespace: slow/
    authorities: [slow.test]
    limits: {requests_per_second: 1}
  - name: narrow
    namespace: narrow/
    authorities: [narrow.test]
    limits: {watches: 2}
"""

Connect = Callable[[str], Api]


@pytest.fixture(scope="module")
def namespaces_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("tenants") / "tenants.yaml"
    path.write_text(FILE)
    return path


@pytest.fixture(scope="module")
def tenants_proxy(kvorum_server: Server, namespaces_file: Path) -> Iterator[Server]:
    with Port() as port:
        flags = {"namespaces-file": str(namespaces_file), "metrics-addr": f"http://127.0.0.1:{port.number}"}
        with start_in_process_proxy([kvorum_server.address], flags) as proxy:
            yield proxy


@pytest.fixture
def connect_tenant(tenants_proxy: Server) -> Iterator[Connect]:
    """Opens connections of tenants, by name."""
    opened: list[Api] = []

    def connect(name: str) -> Api:
        opened.append(Api(tenants_proxy.address, authority=f"{name}.test:2379"))
        return opened[-1]

    yield connect
    for api in opened:
        api.close()


def all_keys(api: Api) -> list[bytes]:
    return [kv.key for kv in api(RangeRequest(key=b"\0", range_end=b"\0")).kvs]


def test_tenants_keys_are_isolated(connect_tenant: Connect, direct: Api) -> None:
    alpha, beta = connect_tenant("alpha"), connect_tenant("beta")
    alpha(PutRequest(key=b"a", value=b"of alpha"))
    beta(PutRequest(key=b"a", value=b"of beta"))
    assert alpha(RangeRequest(key=b"a")).kvs[0].value == b"of alpha"
    assert all_keys(alpha) == [b"a"]
    assert beta(DeleteRangeRequest(key=b"\0", range_end=b"\0")).deleted == 1
    assert all_keys(beta) == []
    assert direct(RangeRequest(key=b"alpha/a")).count == 1


def test_caller_without_tenant_is_rejected(tenants_proxy: Server) -> None:
    with Api(tenants_proxy.address) as unknown_client:
        status = unknown_client.status(RangeRequest(key=b"a"))
        assert (status.code, status.message) == (Code.PERMISSION_DENIED, "no namespace is served to this caller")


@pytest.mark.parametrize(
    "request_",
    [
        CompactionRequest(revision=1),
        DefragmentRequest(),
        HashKVRequest(),
        MemberAddRequest(peerURLs=["http://127.0.0.1:1"]),
        LeaseLeasesRequest(),
        AuthEnableRequest(),
        AuthUserListRequest(),
        AlarmRequest(action="DEACTIVATE", alarm="NOSPACE"),
    ],
)
def test_cluster_wide_rpcs_are_denied_to_tenants(connect_tenant: Connect, request_: object) -> None:
    assert connect_tenant("alpha").status(request_).code == Code.PERMISSION_DENIED  # type: ignore[arg-type]


def test_snapshot_is_denied_to_tenants(connect_tenant: Connect) -> None:
    with pytest.raises(errors.ApiError) as raised:
        list(connect_tenant("alpha").stream(SnapshotRequest()))
    assert raised.value.status.code == Code.PERMISSION_DENIED
    assert "it concerns the whole cluster" in raised.value.status.message


def test_status_member_list_alarm_list_and_lease_grant_are_allowed(connect_tenant: Connect) -> None:
    alpha = connect_tenant("alpha")
    for request in (StatusRequest(), MemberListRequest(), AlarmRequest(), LeaseGrantRequest(TTL=60)):
        alpha(request)


@pytest.mark.slow
def test_key_and_byte_limits_reject_growth_until_deletes_free_quota(connect_tenant: Connect, direct: Api) -> None:
    small = connect_tenant("small")
    for key in (b"a", b"b", b"c"):
        small(PutRequest(key=key, value=b"1"))
    status = small.status(PutRequest(key=b"d"))
    assert (status.code, status.message) == (Code.RESOURCE_EXHAUSTED, 'tenant "small" is over its limit: keys is 3')
    small(PutRequest(key=b"a", value=b"an update"))
    txn = TxnRequest(success=[{"request_put": PutRequest(key=b"d")}])
    assert small.status(txn).message == 'tenant "small" is over its limit: keys is 3'
    large = PutRequest(key=b"a", value=b"x" * 100)
    assert small.status(large).message == 'tenant "small" is over its limit: bytes is 100'
    # A delete frees quota at once, even if it bypasses the proxy.
    for number in range(20):
        small(DeleteRangeRequest(key=b"a"))
        small(PutRequest(key=b"a", value=b"%d" % number))
        direct(DeleteRangeRequest(key=b"small/b"))
        small(PutRequest(key=b"b", value=b"%d" % number))
    assert small.status(PutRequest(key=b"d")).code == Code.RESOURCE_EXHAUSTED
    assert direct(RangeRequest(key=b"small/", range_end=b"small0", count_only=True)).count == 3
    small(DeleteRangeRequest(key=b"\0", range_end=b"\0"))
    for key in (b"e", b"f", b"g"):
        small(PutRequest(key=key))
    small(DeleteRangeRequest(key=b"\0", range_end=b"\0"))


def test_two_proxies_agree_on_tenant_storage_usage(
    connect_tenant: Connect, kvorum_server: Server, namespaces_file: Path, direct: Api
) -> None:
    small = connect_tenant("small")
    with (
        start_in_process_proxy([kvorum_server.address], {"namespaces-file": str(namespaces_file)}) as other,
        Api(other.address, authority="small.test") as via_other_proxy,
    ):
        small(PutRequest(key=b"a"))
        via_other_proxy(PutRequest(key=b"b"))
        direct(PutRequest(key=b"small/c"))
        key_numbers = itertools.count()

        def is_over_limit(api: Api) -> bool:
            return api.status(PutRequest(key=b"x%d" % next(key_numbers))).code == Code.RESOURCE_EXHAUSTED

        for api in (small, via_other_proxy):
            wait_for(partial(is_over_limit, api))
        via_other_proxy(DeleteRangeRequest(key=b"\0", range_end=b"\0"))
        small(PutRequest(key=b"d"))
        small(DeleteRangeRequest(key=b"\0", range_end=b"\0"))


@pytest.mark.slow
def test_request_rate_limit_rejects_only_that_tenant(connect_tenant: Connect) -> None:
    slow, beta = connect_tenant("slow"), connect_tenant("beta")
    statuses = [slow.status(RangeRequest(key=b"a")) for _ in range(20)]
    rejected = [status for status in statuses if status.code == Code.RESOURCE_EXHAUSTED]
    assert rejected
    assert rejected[0].message == 'tenant "slow" is over its limit: requests_per_second is 1'
    beta(RangeRequest(key=b"a"))
    wait_for(lambda: slow.status(RangeRequest(key=b"a")).code == Code.OK)


def test_revoke_over_the_rate_is_applied_after_its_client_has_left(connect_tenant: Connect, direct: Api) -> None:
    slow, lease = connect_tenant("slow"), direct(LeaseGrantRequest(TTL=600)).ID
    direct(PutRequest(key=b"slow/lock", lease=lease))
    wait_for(lambda: slow.status(RangeRequest(key=b"a")).code == Code.RESOURCE_EXHAUSTED)
    assert slow.status(LeaseRevokeRequest(ID=lease), timeout_s=0.5).code in (Code.DEADLINE_EXCEEDED, Code.OK)
    slow.close()
    wait_for(lambda: not direct(RangeRequest(key=b"slow/lock")).count)


def created_replies(replies: list[WatchResponse], count: int) -> list[WatchResponse]:
    found = [reply for reply in replies if reply.created]
    return found if len(found) >= count else []


def test_watch_limit_rejects_create_until_a_watch_is_canceled(connect_tenant: Connect, tenants_proxy: Server) -> None:
    narrow = connect_tenant("narrow")
    with narrow.watch() as first, narrow.watch() as other:
        for stream in (first, other):
            stream.send(WatchRequest(create_request=WatchCreateRequest(key=b"k")))
            assert not stream.wait(lambda replies: created_replies(replies, 1))[0].canceled
        other.send(WatchRequest(create_request=WatchCreateRequest(key=b"m")))
        rejected = other.wait(lambda replies: created_replies(replies, 2))[1]
        assert rejected.canceled
        assert rejected.watch_id == -1
        assert rejected.cancel_reason == (
            'rpc error: code = ResourceExhausted desc = tenant "narrow" is over its limit: watches is 2'
        )
        first.send(WatchRequest(cancel_request=WatchCancelRequest(watch_id=0)))
        first.wait(lambda replies: [reply for reply in replies if reply.canceled])
        other.send(WatchRequest(create_request=WatchCreateRequest(key=b"m")))
        assert not other.wait(lambda replies: created_replies(replies, 3))[2].canceled
    wait_for(lambda: watch_count("narrow", tenants_proxy) == 0)


@pytest.mark.parametrize("page", ["/metrics", "/proxy/metrics"])
def test_client_port_shows_no_tenant_the_metrics(tenants_proxy: Server, page: str) -> None:
    with pytest.raises(urllib.error.HTTPError) as raised:
        urllib.request.urlopen(f"http://{tenants_proxy.address}{page}", timeout=DEADLINE_S)
    with raised.value as response:
        assert (response.status, b"only at --metrics-addr" in response.read()) == (403, True)


def watch_count(name: str, proxy: Server) -> float:
    with urllib.request.urlopen(f"{proxy.flags['metrics-addr']}/proxy/metrics", timeout=DEADLINE_S) as response:
        page = response.read().decode()
    prefix = f'kvorum_grpc_proxy_tenant_watches{{tenant="{name}"}} '
    return float(next(line.removeprefix(prefix) for line in page.splitlines() if line.startswith(prefix)))


@pytest.mark.slow
def test_watch_of_all_keys_sees_only_own_tenants_events(connect_tenant: Connect) -> None:
    everything_request = WatchRequest(create_request=WatchCreateRequest(range_end=b"\0", prev_kv=True))
    alpha, beta = connect_tenant("alpha"), connect_tenant("beta")
    with alpha.watch() as alpha_stream, beta.watch() as beta_stream:
        for stream in (alpha_stream, beta_stream):
            stream.send(everything_request)
            stream.wait(lambda replies: created_replies(replies, 1))
        for number in range(20):
            alpha(PutRequest(key=b"w", value=b"alpha %d" % number))
            beta(PutRequest(key=b"w", value=b"beta %d" % number))
        for name, stream in (("alpha", alpha_stream), ("beta", beta_stream)):
            expected = [(b"w", f"{name} {number}".encode()) for number in range(20)]

            def expected_events(
                replies: list[WatchResponse], expected: list[tuple[bytes, bytes]] = expected
            ) -> list[Event]:
                events = [event for reply in replies for event in reply.events]
                return events if [(event.kv.key, event.kv.value) for event in events] == expected else []

            events = stream.wait(expected_events)
            assert all(event.prev_kv.key == b"w" for event in events[1:])
    for api in (alpha, beta):
        api(DeleteRangeRequest(key=b"w"))


def test_reload_closes_only_watches_of_changed_or_removed_tenants(
    connect_tenant: Connect, tenants_proxy: Server, namespaces_file: Path
) -> None:
    everything_request = WatchRequest(create_request=WatchCreateRequest(range_end=b"\0"))
    with (
        connect_tenant("alpha").watch() as alpha_stream,
        connect_tenant("beta").watch() as beta_stream,
        connect_tenant("slow").watch() as slow_stream,
    ):
        for stream in (alpha_stream, beta_stream, slow_stream):
            stream.send(everything_request)
            stream.wait(lambda replies: created_replies(replies, 1))
        try:
            namespaces_file.write_text(
                FILE.replace("namespace: beta/", "namespace: elsewhere/").replace("name: slow", "name: swift")
            )
            tenants_proxy.reload()
            assert beta_stream.wait_closed() == OTHER_PREFIX
            assert slow_stream.wait_closed() == Status(Code.PERMISSION_DENIED, 'tenant "slow" is no longer served')
            connect_tenant("alpha")(PutRequest(key=b"w"))
            alpha_stream.wait(lambda replies: [reply for reply in replies if reply.events])
        finally:
            namespaces_file.write_text(FILE)
            tenants_proxy.reload()
            wait_for(lambda: connect_tenant("slow").status(RangeRequest(key=b"a")).code != Code.PERMISSION_DENIED)


@pytest.mark.slow
@pytest.mark.live
def test_several_workers_share_limits_and_reload_together(kvorum_server: Server, tmp_path: Path) -> None:
    path = tmp_path / "tenants.yaml"
    path.write_text(FILE)
    flags = {"namespaces-file": str(path), "workers": "2"}
    with start_proxy([kvorum_server.address], flags) as proxy:
        opened = [Api(proxy.address, authority="slow.test") for _ in range(8)]  # some at each worker
        began = time.monotonic()
        statuses = [api.status(RangeRequest(key=b"a")) for _ in range(3) for api in opened]
        assert [status.code for status in statuses].count(Code.OK) <= 2 + time.monotonic() - began
        over_limit_message = 'tenant "slow" is over its limit: requests_per_second is 1'
        assert over_limit_message in [status.message for status in statuses]
        path.write_text(FILE.replace("requests_per_second: 1", "requests_per_second: 100000"))
        os.kill(proxy.pid, signal.SIGHUP)
        wait_for(lambda: all(api.status(RangeRequest(key=b"a")).code == Code.OK for api in opened * 3))
        for api in opened:
            api.close()


@pytest.mark.slow
def test_a_reload_drops_no_connection(connect_tenant: Connect, tenants_proxy: Server, namespaces_file: Path) -> None:
    alpha, small = connect_tenant("alpha"), connect_tenant("small")
    alpha(DeleteRangeRequest(key=b"\0", range_end=b"\0"))
    alpha(PutRequest(key=b"r"))
    small(PutRequest(key=b"a"))
    try:
        namespaces_file.write_text(FILE + "  - {name: gamma}")
        tenants_proxy.reload()
        wait_for(lambda: "cannot reload the namespaces file" in tenants_proxy.log_path.read_text())
        assert "is missing" in tenants_proxy.log_path.read_text()
        assert all_keys(alpha) == [b"r"]
        assert small.status(PutRequest(key=b"a")).code == Code.OK
        namespaces_file.write_text(FILE.replace("keys: 3", "keys: 1").replace("- {name: beta", "- {name: delta"))
        tenants_proxy.reload()
        key_numbers = itertools.count()
        over_limit_message = 'tenant "small" is over its limit: keys is 1'
        wait_for(lambda: small.status(PutRequest(key=b"z%d" % next(key_numbers))).message == over_limit_message)
        assert all_keys(alpha) == [b"r"]
    finally:
        namespaces_file.write_text(FILE)
        tenants_proxy.reload()
        small(DeleteRangeRequest(key=b"\0", range_end=b"\0"))
        small(PutRequest(key=b"a"))
        wait_for(lambda: small.status(PutRequest(key=b"b")).code == Code.OK)
        small(DeleteRangeRequest(key=b"\0", range_end=b"\0"))
        alpha(DeleteRangeRequest(key=b"\0", range_end=b"\0"))


@pytest.mark.slow
@pytest.mark.live
def test_worker_restarts_while_namespaces_file_is_invalid(kvorum_server: Server, tmp_path: Path) -> None:
    path = tmp_path / "tenants.yaml"
    path.write_text(FILE)
    with start_proxy([kvorum_server.address], {"namespaces-file": str(path), "workers": "2"}) as proxy:
        path.write_text("tenants: [{name: alpha, ")
        os.kill(proxy.pid, signal.SIGHUP)
        log = proxy.log_path
        wait_for(lambda: log.read_text().count("cannot reload the namespaces file") == 2)
        killed_pid = processes.children(proxy.pid)[0]
        processes.send_signal(killed_pid, signal.SIGKILL)
        wait_for(lambda: killed_pid not in (now := processes.children(proxy.pid)) and len(now) == 2)
        for _ in range(10):  # some at the new worker
            with Api(proxy.address, authority="alpha.test") as api:
                api(RangeRequest(key=b"a"), wait_for_ready=True)
        assert "a worker failed" not in log.read_text()


@pytest.mark.slow
@pytest.mark.live
def test_invalid_namespaces_file_fails_startup(tmp_path: Path) -> None:
    path = tmp_path / "broken.yaml"
    path.write_text(FILE + "  - {name: gamma, namespace: alpha/x, users: [g]}")
    command = [sys.executable, "-m", "kvorum.proxy", "start", "--listen-addr=127.0.0.1:0", f"--namespaces-file={path}"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert result.returncode == 1
    assert f"{path}:17: tenants[5].namespace: b'alpha/x' overlaps the namespace b'alpha/'" in result.stderr
