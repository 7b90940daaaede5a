"""No request, error or disconnect leaves a reference cycle in any process of a member, proxy or gateway.

Each test repeats a round of traffic and reads the collector's metric. Lazy imports leave cycles once, so early rounds
may raise it.
"""

import socket
import ssl
import struct
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import count

import pytest

from kvorum.base.net.self_signed import write_certificate
from kvorum.base.protocol import keyspaces, methods
from kvorum.base.runtime.collector import COLLECTED
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.hpack import encode_stateless
from kvorum.client.operator_api import PROVISION
from kvorum.embed.ports import Port
from kvorum.node.raft.peers.peer import ENTRIES, FORWARD, MESSAGES
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.election_pb2 import CampaignRequest, ProclaimRequest, ResignRequest
from kvorum.pb.lock_pb2 import LockRequest, UnlockRequest
from kvorum.pb.operator_pb2 import ChangeRequest, CreateRequest
from kvorum.server.json_api.routes import ROUTES
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind, Server
from loadtest.harness.proxies import Gateway, Proxy
from tests import cycles
from tests.calls import OK, Api
from tests.kvorum.base.wire.peer import SETTINGS, data, message, request_fields
from tests.metrics import read_metrics
from tests.servers import COMMON_FLAGS
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

MAX_ROUNDS = 5
LINEAGES = count(1)
HTTP2 = frames.PREFACE + SETTINGS
WEBSOCKET = "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
WEBSOCKET += f"Sec-WebSocket-Key: {'A' * 22}==\r\n"
WATCH = b'{"create_request":{"key":"YQ=="}}'
PAGES = "health livez readyz version metrics members debug/vars proxy/health console/ console/api/cluster missing"
V2_PAGES = "keys/a keys/none keys/a?wait=true keys/a?waitIndex=x members stats/self stats/store auth/users/none"


def http(line, body=b"", fields=""):
    return f"{line} HTTP/1.1\r\nHost: 127.0.0.1\r\n{fields}Content-Length: {len(body)}\r\n\r\n".encode() + body


def grpc_call(path, body, *fields):
    return HTTP2 + frames.frame(frames.HEADERS, 4, 1, encode_stateless(request_fields(path, fields))) + data(1, body)


MALFORMED = (
    b"",
    b"not http\r\n\r\n",
    b"\x16\x03\x01\x00\x05hello",
    b"GET / HTTP/1.1\r\n\r\n",
    b"GET /" + b"a" * 70_000,
    b"POST /v3/kv/put HTTP/1.1\r\nHost: 127.0.0.1\r\nTransfer-Encoding: chunked\r\n\r\nx\r\n",
    http("POST /v3/kv/put", b"{}")[:-1],
    frames.PREFACE + bytes(9),
    HTTP2 + frames.frame(frames.HEADERS, 4, 1, b"\xff\xff"),
    grpc_call(methods.WATCH, b"\0") + frames.window_update(0, 0),
    grpc_call(methods.PUT, b"\0") + frames.rst_stream(1, 8),
    grpc_call(methods.WATCH, b"\1\0\0\0\1x", (b"grpc-encoding", b"gzip")),
    *(grpc_call(path, message(b"\xff")) for path in (ENTRIES, FORWARD, MESSAGES)),
)
HTTP_REQUESTS = (
    *(http(f"GET /{page}") for page in PAGES.split()),
    *(http(f"GET /v2/{page}") for page in V2_PAGES.split()),
    *(http(f"{verb} /v2/{page}", b"{") for verb in ("PUT", "POST", "DELETE") for page in ("keys/a?ttl=9", "members")),
    *(http(f"POST {path}", b"{x}") for path in ROUTES),
    *(http(f"POST /v3/kv/{name}", body) for name in ("put", "range") for body in (b'{"key":"YQ=="}', b'{"key":1}')),
    http("POST /v3/watch", WATCH),
    *(
        http(f"GET /v3/{path}", fields=WEBSOCKET) + frame
        for path in ("watch", "kv/range")
        for frame in (b"", b"\xff\xff", b"\x88\x80\0\0\0\0", bytes((0x81, 0x80 | len(WATCH), 0, 0, 0, 0)) + WATCH)
    ),
)


def send_each(address, inputs, tls=None):
    """Sends each input on two connections: one is half-closed and read to its end, and one is reset."""
    host, port = address.split(":")
    for sent in inputs:
        for resets in (True, False):
            with ExitStack() as stack:
                sock = stack.enter_context(socket.create_connection((host, int(port)), DEADLINE_S))
                with suppress(ConnectionError, ssl.SSLError):  # the server may close first
                    sock = stack.enter_context(tls.wrap_socket(sock)) if tls else sock
                    sock.sendall(sent)
                    if resets:
                        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    else:
                        with suppress(OSError):
                            sock.shutdown(socket.SHUT_WR)
                        while sock.recv(1 << 16):
                            pass


def send_bad_input(address):
    send_each(address, MALFORMED)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    send_each(address, [b""], tls)  # it trusts no certificate
    tls.verify_mode = ssl.CERT_NONE
    send_each(address, MALFORMED, tls)


def call_every_method(address, prefix=""):
    with Api(address) as api:
        for path in sorted({*methods.UNARY} - {methods.LOCK, methods.CAMPAIGN}):  # those would block
            for body in (b"", b"\xff"):
                api.raw(prefix + path, body)
    bodies = (message(b""), message(b"\xff"))
    send_each(address, [grpc_call(prefix + path, body) for path in methods.STREAMING for body in bodies])


def use_keys(address):
    with Api(address) as api, api.watch() as watch, api.keep_alive() as renewals:
        lease, other = (api(rpc.LeaseGrantRequest(TTL=600)).ID for _ in range(2))
        renewals.send(rpc.LeaseKeepAliveRequest(ID=lease))
        renewals.wait(len)
        puts = [api(rpc.PutRequest(key=b"k%d" % number, value=bytes(800_000), lease=lease)) for number in range(3)]
        span = {"key": b"k", "range_end": b"l"}
        for revision in (1, puts[0].header.revision, 0):
            watch.send(rpc.WatchRequest(create_request={**span, "start_revision": revision, "prev_kv": True}))
        watch.wait(lambda replies: any(reply.events for reply in replies))
        watch.send(rpc.WatchRequest(progress_request={}))
        watch.send(rpc.WatchRequest(cancel_request={"watch_id": 1}))
        assert api(rpc.RangeRequest(**span)).count == 3
        assert list(api.stream(rpc.RangeRequest(**span)))
        api(rpc.TxnRequest(compare=[{"key": b"none"}], success=[{"request_delete_range": span}]))
        lock = api(LockRequest(name=b"m", lease=lease))
        assert api.status(LockRequest(name=b"m", lease=other), timeout_s=0.05).code
        api(UnlockRequest(key=lock.key))
        leader = api(CampaignRequest(name=b"e", lease=lease)).leader
        api(ProclaimRequest(leader=leader))
        api(ResignRequest(leader=leader))
        api(rpc.LeaseRevokeRequest(ID=other))
        api(rpc.CompactionRequest(revision=api(rpc.LeaseRevokeRequest(ID=lease)).header.revision, physical=True))
        assert api.status(rpc.RangeRequest(key=b"k", revision=1)).code
        assert api.status(rpc.PutRequest(key=b"k", lease=lease)).code
        assert list(api.stream(rpc.SnapshotRequest()))


def use_authentication(address):
    with Api(address) as api:
        api(rpc.AuthUserAddRequest(name="root", password="p"))
        api(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
        api(rpc.AuthEnableRequest())
        call_every_method(address)
        assert api.status(rpc.AuthenticateRequest(name="root", password="wrong")).code
        assert api.status(rpc.RangeRequest(key=b"k"), metadata=[("token", "wrong")]).code
        token = api(rpc.AuthenticateRequest(name="root", password="p")).token
        api(rpc.AuthDisableRequest(), metadata=[("token", token)])
        api(rpc.AuthUserDeleteRequest(name="root"))


def use_api(address):
    send_bad_input(address)
    send_each(address, HTTP_REQUESTS)
    call_every_method(address)
    use_keys(address)
    use_authentication(address)


@contextmanager
def named_keyspace(member):
    number = next(LINEAGES)
    request = CreateRequest(name="named", nonce=number, lineage=number)
    with member.client() as db, Api(member.address) as api:
        entry = db.call(PROVISION, request, timeout=DEADLINE_S).entry
        yield keyspaces.path_prefix(entry.id, entry.epoch)
        delete = ChangeRequest(action=ChangeRequest.DELETE, id=entry.id, version=entry.version)
        path = keyspaces.path_prefix(entry.id, keyspaces.ANY_EPOCH) + methods.OPERATOR_CHANGE
        assert api.raw(path, delete.SerializeToString())[0] == OK


def start_probed(server):
    command = server.command
    server.command = lambda: [*command()[:2], cycles.__name__, *command()[2:]]
    server.launch()
    return closing(server)


def count_collected(address, path):
    """On a busy machine, a scrape omits the processes that respond late."""
    metrics = {}

    def is_complete():
        metrics.update(read_metrics(address, path))
        return all(value for name, value in metrics.items() if name.startswith("kvorum_process_up"))

    wait_for(is_complete)
    return metrics[COLLECTED.name]


def assert_no_cycles(server, run_round, address, path="/metrics"):
    server.wait_ready(DEADLINE_S)
    collected = count_collected(address, path)
    starts = server.ready_count()
    for _ in range(MAX_ROUNDS):
        earlier_reports = len(server.log_records(cycles.FOUND))
        run_round()
        before = collected
        collected = count_collected(address, path)
        if collected == before:
            assert server.ready_count() == starts, "the server has restarted"
            return
    pytest.fail(f"{collected - before} objects: {server.log_records(cycles.FOUND)[earlier_reports:]}")


@pytest.fixture(scope="module")
def tls_flags(tmp_path_factory):
    files = {name: str(tmp_path_factory.mktemp("tls") / name) for name in ("cert-file", "key-file")}
    write_certificate(*files.values(), ["127.0.0.1"], 1)
    return files


@pytest.fixture(scope="module")
def member(tmp_path_factory, tls_flags):
    """Its client port serves both TLS and plaintext."""
    directory = tmp_path_factory.mktemp("member")
    server = Server(Kind.KVORUM, directory, COMMON_FLAGS | tls_flags)
    server.flags |= {
        "listen-client-urls": f"http://{server.address},https://{server.address}",
        "audit-log-path": str(directory / "audit"),
        "enable-v2": "true",
        "metrics": "extensive",
        "snapshot-count": "20",
    }
    with start_probed(server):
        server.wait_ready(DEADLINE_S)
        yield server


def test_front_apply_and_watch_leave_no_cycles(member):
    def run_round():
        use_api(member.address)
        with named_keyspace(member) as prefix:
            call_every_method(member.address, prefix)

    assert_no_cycles(member, run_round, member.address)


def test_raft_leaves_no_cycles_at_its_port(member):
    def run_round():
        send_bad_input(member.peer_address)
        send_each(member.peer_address, HTTP_REQUESTS)

    assert_no_cycles(member, run_round, member.address)


@pytest.mark.full
def test_raft_leaves_no_cycles_after_elections_failed_dials_and_snapshot_transfers(tmp_path):
    flags = {"snapshot-count": "10", "snapshot-catchup-entries": "1"}
    with closing(Cluster(Kind.KVORUM, tmp_path, 3, flags)) as cluster:
        probed, second, third = cluster.members
        second.launch()
        third.launch()

        def run_round():
            cluster.move_leader(probed)
            third.kill()
            with Api(probed.address) as api:
                for _ in range(40):
                    api(rpc.PutRequest(key=b"a"))
            third.start()
            cluster.move_leader(second)
            use_keys(probed.address)

        with start_probed(probed):
            assert_no_cycles(probed, run_round, probed.address)


def test_proxy_worker_leaves_no_cycles(member, tmp_path):
    flags = {"enable-console": "true", "audit-log-path": str(tmp_path / "audit"), "shed-after": "0"}
    with Port() as closed:
        endpoints = [member.address, f"127.0.0.1:{closed.number}"]
        with start_probed(Proxy(Kind.KVORUM, tmp_path, endpoints, flags)) as proxy:
            assert_no_cycles(proxy, partial(use_api, proxy.address), proxy.address, "/proxy/metrics")


@pytest.mark.full
def test_proxy_worker_leaves_no_cycles_after_failed_dials_and_handshakes(member, tmp_path):
    def run_round():
        send_each(proxy.address, [http("GET /metrics"), grpc_call(methods.WATCH, message(b"\n\0"))])
        with Api(proxy.address) as api:
            assert api.status(rpc.RangeRequest(key=b"a"), timeout_s=2).code

    with Port() as closed:
        endpoints = [f"https://{host}" for host in (member.address, member.peer_address, f"localhost:{closed.number}")]
        with start_probed(Proxy(Kind.KVORUM, tmp_path, endpoints, {"shed-after": "0"})) as proxy:
            assert_no_cycles(proxy, run_round, proxy.address, "/proxy/metrics")


def test_gateway_leaves_no_cycles(member, tmp_path):
    def run_round():
        use_keys(gateway.address)
        for address in (gateway.address, gateway.peer_address):
            send_bad_input(address)
            send_each(address, [http("GET /health")])

    with Port() as closed:
        gateway = Gateway(Kind.KVORUM, tmp_path, [member.address, f"127.0.0.1:{closed.number}"])
        gateway.flags |= {"metrics-addr": gateway.peer_address, "retry-delay": "10ms"}
        with start_probed(gateway):
            assert_no_cycles(gateway, run_round, gateway.peer_address)


@pytest.mark.full
def test_proxy_worker_leaves_no_cycles_after_its_own_calls(member, tmp_path):
    def run_round():
        send_each(proxy.address, [http("GET /proxy/health")])
        with Api(proxy.address) as api, Api(member.address) as direct:
            api(rpc.LeaseGrantRequest(TTL=1))
            assert [bool(api.status(rpc.PutRequest(key=key)).code) for key in (b"a", b"b")] == [False, True]
            direct(rpc.DeleteRangeRequest(key=b"own/", range_end=b"own0"))
            for item in direct(rpc.RangeRequest(key=b"proxies/", range_end=b"proxies0")).kvs:
                direct(rpc.LeaseRevokeRequest(ID=item.lease))

    tenants = tmp_path / "tenants.yaml"
    tenants.write_text("tenants: [{name: a, namespace: own/, default: true, limits: {keys: 1, leases: 10000}}]")
    flags = {
        "namespaces-file": str(tenants),
        "resolver-prefix": "proxies",
        "resolver-ttl": "2",
        "endpoints-auto-sync-interval": "50ms",
    }
    proxy = Proxy(Kind.KVORUM, tmp_path, [member.address], flags)
    proxy.flags["metrics-addr"] = f"http://{proxy.peer_address}"
    with start_probed(proxy):
        assert_no_cycles(proxy, run_round, proxy.peer_address, "/proxy/metrics")
