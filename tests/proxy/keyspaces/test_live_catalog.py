"""Tenants that exist only in the catalog, over two clusters with mTLS and authentication."""

import json
import ssl
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import grpc
import pytest

from kvorum import EtcdError, errors
from kvorum.base.cli.daemon import run
from kvorum.base.protocol import methods
from kvorum.base.protocol.keyspaces import ANY_EPOCH, OPERATOR_TOKEN, path_prefix
from kvorum.client.operator_api import LIST, PROVISION
from kvorum.embed.ports import Port
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.lock_pb2 import LockRequest
from kvorum.pb.operator_pb2 import ChangeRequest, CreateRequest, ListRequest, ShareRequest
from kvorum.proxy.server.command import ROOT
from kvorum.proxy.tenants.tenants import RELEASED
from loadtest.harness.deployment import running_deployment
from loadtest.harness.launcher import server_environment, wait_until
from loadtest.harness.secure_cluster import PASSWORD
from tests.calls import Stream, status_of
from tests.seeds import FULL
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

SERVE = {"serve-keyspaces": "true"}


@pytest.fixture(scope="module")
def deployment():
    """Only tests marked `full` use the second cluster."""
    with running_deployment(2 if FULL else 1, flags={"bcrypt-cost": "4"}) as deployment:
        deployment.write_file([])
        yield deployment


@pytest.fixture(scope="module")
def proxy(deployment):
    with deployment.proxy(SERVE) as proxy:
        yield proxy


@pytest.fixture(scope="module")
def root(deployment):
    east = deployment.clusters[0]
    with east.client(east.addresses) as db:
        yield db


def provision(root, name, **settings):
    request = CreateRequest(name=name, nonce=1, lineage=1, settings={"common_names": [name], **settings})
    return root.call(PROVISION, request).entry


def channel(address, tls):
    files = [Path(path).read_bytes() for path in (tls.ca, tls.key, tls.certificate)]
    return grpc.secure_channel(address, grpc.ssl_channel_credentials(*files), [("grpc.use_local_subchannel_pool", 1)])


def call(channel, path, request=None, metadata=()):
    """The response's bytes, or the status."""
    try:
        return channel.unary_unary(path)(
            request.SerializeToString() if request else b"", metadata=metadata, timeout=DEADLINE_S
        )
    except grpc.RpcError as error:
        return status_of(error)


def get(channel):
    outcome = call(channel, methods.RANGE, rpc.RangeRequest(key=b"k", serializable=True))
    return outcome.message if isinstance(outcome, errors.Status) else "OK"


def http(url, tls, body=None, headers=None):
    context = ssl.create_default_context(cafile=tls.ca)
    context.load_cert_chain(tls.certificate, tls.key)
    try:
        response = urlopen(Request(url, body, headers or {}), timeout=DEADLINE_S, context=context)
    except HTTPError as error:
        response = error
    with response:
        return response.status, (response.readline() if url.endswith("/watch") else response.read()).decode()


@contextmanager
def open_streams(channel):
    """A watch, a keep-alive stream and a waiting lock."""
    holder, waiter = (
        rpc.LeaseGrantResponse.FromString(call(channel, methods.LEASE_GRANT, rpc.LeaseGrantRequest(TTL=600))).ID
        for _ in "ab"
    )
    name = b"%d" % holder
    call(channel, methods.LOCK, LockRequest(name=name, lease=holder))
    requests = {
        methods.WATCH: rpc.WatchRequest(create_request={"key": b"%s/%x" % (name, waiter), "start_revision": 1}),
        methods.KEEP_ALIVE: rpc.LeaseKeepAliveRequest(ID=holder),
        methods.LOCK: LockRequest(name=name, lease=waiter),
    }
    with ExitStack() as stack:
        streams = [stack.enter_context(Stream(channel.stream_stream(path))) for path in requests]
        for stream, request in zip(streams, requests.values(), strict=True):
            stream.send(request.SerializeToString())
        streams[0].wait(lambda replies: len(replies) == 2)
        streams[1].wait(len)
        yield streams


@pytest.mark.slow
def test_console_needs_a_token_and_its_own_origin_even_with_roots_certificate(deployment, root):
    east = deployment.clusters[0]
    tls = deployment.tls("root")
    member = f"https://{east.addresses[0]}"
    login = json.dumps({"name": "root", "password": PASSWORD}).encode()
    api = f"{member}/console/api"
    key = b'{"key": "aw=="}'
    assert "CommonName" in http(f"{member}/v3/auth/authenticate", tls, login)[1]
    token = {"Authorization": json.loads(http(f"{api}/v3/auth/authenticate", tls, login)[1])["token"]}
    entry = provision(root, "browsed")
    keyspace = {"Grpc-Metadata-Kvorum-Keyspace": path_prefix(entry.id, entry.epoch)}
    operator = {f"Grpc-Metadata-{OPERATOR_TOKEN}": token["Authorization"]}
    for path, body, headers, credential in [
        ("v3/kv/range", key, {}, token),
        ("keyspace/v3/kv/range", key, keyspace, operator),
        ("keyspaces", None, {}, token),
        ("cluster", None, {}, token),
    ]:
        assert http(f"{api}/{path}", tls, body, headers | credential)[0] == 200
        assert http(f"{api}/{path}", tls, body, headers)[0] in (400, 401, 403)
        assert http(f"{api}/{path}", tls, body, headers | credential | {"Sec-Fetch-Site": "same-site"})[0] == 403
    assert "user name is empty" in http(f"{api}/v3/watch", tls, b'{"create_request": %s}' % key)[1]


@pytest.mark.smoke
def test_revoked_certificate_and_removed_identity_lose_streams_and_connections(deployment, proxy):
    old = deployment.tls("old")
    new = deployment.tls("new")
    deployment.run(0, "create", "alpha", "--common-name=old", "--common-name=new", "--weight=3", "--watches=9")
    with channel(proxy.address, old) as revoked, channel(proxy.address, new) as kept:
        wait_until(lambda: get(revoked) == "OK", "the tenant")
        with open_streams(revoked) as lost, open_streams(kept) as others:
            status = json.loads(
                deployment.run(0, "update", "alpha", f"--revoke-certificate={old.certificate}", "-wjson")
            )
            assert (status["weight"], status["watches"], len(status["revoked_certificates"])) == (3, 9, 1)
            assert all("certificate is revoked" in stream.wait_closed().message for stream in lost)
            login = call(revoked, methods.AUTHENTICATE, rpc.AuthenticateRequest(name="root", password=PASSWORD))
            assert "revoked" in get(revoked) and "revoked" in login.message
            assert http(f"https://{proxy.address}/v3/kv/range", old, b'{"key": "aw=="}')[0] == 403
            assert get(kept) == "OK" and not any(stream.status for stream in others)

            serial_number = status["revoked_certificates"][0]
            deployment.run(0, "update", "alpha", "--remove-common-name=new", f"--unrevoke-certificate={serial_number}")
            assert {stream.wait_closed().code for stream in others} == {Code.PERMISSION_DENIED}
            login = call(kept, methods.AUTHENTICATE, rpc.AuthenticateRequest(name="root", password=PASSWORD))
            assert get(kept) == login.message == RELEASED.message
    with channel(proxy.address, old) as admitted:
        assert get(admitted) == "OK"
    lines = deployment.clusters[0].members[0].log_records("operator request for a keyspace")
    logged = [(line["request"], line["operator"], line["settings"]) for line in lines if line["keyspace"] == "alpha"]
    assert [line[:2] for line in logged] == [("create", "root"), ("update", "root"), ("update", "root")]
    assert f"revoked_certificates={serial_number}" in logged[1][2]


@pytest.mark.full
def test_invalid_flag_gets_a_clear_error_and_changes_nothing(deployment, root):
    provision(root, "owner")
    before = provision(root, "strict")
    for flag, error in [
        ("--common-name=owner", 'keyspace "owner" has the common name "owner"'),
        ("--authority=https://a", "must be HOST or HOST:PORT"),
        ("--authority=", "must not be empty"),
        ("--remove-common-name=typo", "does not have the common name"),
        ("--weight=0", "between 1 and 1000"),
        ("--weight=1001", "between 1 and 1000"),
        ("--requests-per-second=nan", "must be a number"),
        ("--read-bytes-per-second=-1", "must be a size"),
        ("--revoke-certificate=/missing.pem", "No such file"),
        (f"--revoke-certificate={deployment.tls('old').key}", "is not a certificate"),
        (f"--revoke-certificate={deployment.tls('old').ca}", "not a CA's"),
        ("--unrevoke-certificate=1", "no revoked certificate"),
    ]:
        with pytest.raises(RuntimeError, match=error):
            deployment.run(0, "update", "strict", "--quota=1MB", flag)
    assert root.call(LIST, ListRequest(names=["strict"])).keyspaces[0].entry == before


@pytest.mark.full
def test_unreachable_cluster_gets_a_clear_error_and_affects_only_unknown_clients(deployment, root):
    before = provision(root, "stayer")
    east = deployment.clusters[0]
    with Port() as port:
        down = f"127.0.0.1:{port.number}"
        file = deployment.directory / "down.yaml"
        for command in (
            [*deployment.command(0, "update", "stayer", "--weight=2")[:5], f"--endpoints={down}"],
            deployment.command(0, "move", "stayer", f"--to={down}"),
        ):
            timeouts = ["--dial-timeout=2s", "--command-timeout=2s"] if command[2] == "update" else []
            result = subprocess.run(
                command + timeouts, env=server_environment(), capture_output=True, text=True, check=False, timeout=300
            )
            assert result.returncode == 1 and down in result.stderr
        assert root.call(LIST, ListRequest(names=["stayer"])).keyspaces[0].entry == before

        clusters = [{"name": "east", "endpoints": east.addresses}, {"name": "down", "endpoints": [down]}]
        file.write_text(
            json.dumps({"clusters": clusters, "tenants": [{"name": "p", "namespace": "p/", "users": ["p"]}]})
        )
        with (
            east.proxy(SERVE | {"namespaces-file": str(file), "operator-user": f"root:{PASSWORD}"}) as proxy,
            channel(proxy.address, deployment.tls("stayer")) as known,
            channel(proxy.address, deployment.tls("stranger")) as unknown,
        ):
            wait_until(lambda: get(known) == "OK", "the tenant")
            login = call(unknown, methods.AUTHENTICATE, rpc.AuthenticateRequest(name="user", password=PASSWORD))
            assert "has not read the catalog" in login.message and get(unknown) == login.message


@pytest.mark.full
def test_identities_move_with_the_keyspace_and_a_conflict_is_reported(deployment):
    with (
        Port() as port,
        deployment.proxy(SERVE | {"metrics-addr": f"https://127.0.0.1:{port.number}", "workers": "2"}) as proxy,
    ):
        tls = deployment.tls("mover")
        url = f"https://127.0.0.1:{port.number}/proxy/metrics"
        deployment.run(0, "create", "mover", "--common-name=mover", "--requests-per-second=1000")
        with channel(proxy.address, tls) as probe:
            wait_until(lambda: get(probe) == "OK", "the tenant")
            with deployment.client(proxy, "mover") as db:

                def served():
                    try:
                        return db.get("k") is None
                    except EtcdError:  # by the other worker
                        return False

                wait_until(served, "the tenant")
                with db.watch("k") as changes:
                    deployment.run(0, "move", "mover", "--freeze-timeout=30s", to=1)
                    db.put("k", "moved")
                    assert next(changes).events[0].value == b"moved"
            deployment.run(0, "delete", "mover", "--yes")  # its tombstone would prevent the conflict
            deployment.run(0, "create", "rival", "--common-name=mover")
            wait_until(lambda: "several clusters claim" in get(probe), "the conflict")
            conflict = 'kvorum_grpc_proxy_identity_conflicts{keyspace="rival"} 1'
            wait_until(lambda: conflict in http(url, deployment.clusters[0].tls)[1], "the metric")
            wait_until(lambda: proxy.log_records("several clusters claim an identity"), "the warning")
            assert http(url, tls)[0] == 403
            deployment.run(0, "delete", "rival", "--yes")
            wait_until(lambda: get(probe) == "OK", "the end of the conflict")
    requests = [
        [line["request"] for line in cluster.members[0].log_records("operator request") if line["keyspace"] == "mover"]
        for cluster in deployment.clusters
    ]
    tombstone = ["import", "retire"]
    assert requests[0] == ["create", "snapshot", "move out", "retire", *tombstone, "delete", "delete"]
    assert (requests[1][0], requests[1][-1]) == ("import", "move in")


@pytest.mark.full
def test_rate_limit_holds_across_proxies_at_different_members():
    limit = 20
    seconds = 10
    with running_deployment(1, size=3, flags={"bcrypt-cost": "4"}) as deployment, ExitStack() as stack:
        (cluster,) = deployment.clusters
        deployment.run(0, "create", "busy", "--common-name=busy", f"--requests-per-second={limit}")
        flags = SERVE | {"operator-user": f"root:{PASSWORD}"}
        proxies = [stack.enter_context(cluster.proxy(flags | {"endpoints": address})) for address in cluster.addresses]
        channels = [stack.enter_context(channel(proxy.address, deployment.tls("busy"))) for proxy in proxies]
        pool = stack.enter_context(ThreadPoolExecutor(2 * len(channels)))
        admitted = [0] * len(channels)
        rejected = 0
        started_at = time.monotonic()
        while sum(admitted) < limit * seconds or min(admitted) < limit or rejected < limit:
            assert time.monotonic() < started_at + 120
            for index, outcome in enumerate(pool.map(get, channels * 2)):
                admitted[index % len(channels)] += outcome == "OK"
                rejected += "over its limit" in outcome
            time.sleep(0.04)  # paces the load
        # The lower bound depends on the machine's speed, so only the simulation checks it.
        assert sum(admitted) <= 1.2 * limit * (time.monotonic() - started_at) + limit
        for member in cluster.members:
            token = login(channel(member.address, cluster.tls), "root")

            def shows_rejections(url=f"https://{member.address}/console/api/keyspaces", token=token):
                for _ in range(2 * limit):  # a new leader counts from zero
                    get(channels[0])
                page = json.loads(http(url, cluster.tls, None, {"Authorization": token})[1])
                return page["keyspaces"][0]["rate_limited"]

            wait_until(shows_rejections, "rejections in the console")


def login(channel, user):
    with channel:
        reply = call(channel, methods.AUTHENTICATE, rpc.AuthenticateRequest(name=user, password=PASSWORD))
    return rpc.AuthenticateResponse.FromString(reply).token


@pytest.mark.slow
def test_member_serves_keyspace_metrics_only_to_operators(deployment, root):
    provision(root, "secretive")
    east = deployment.clusters[0]
    url = f"https://{east.addresses[0]}/metrics"
    token = login(channel(east.addresses[0], east.tls), "root")
    for tls, headers, sees_keyspaces in [
        (deployment.tls("root"), {}, True),
        (east.tls, {"Authorization": f"Bearer {token}"}, True),
        (deployment.tls("secretive"), {}, False),
        (east.tls, {}, False),
        (deployment.tls("secretive"), {"Authorization": "invalid"}, False),
    ]:
        deadline = time.monotonic() + 60
        while True:  # a scrape omits a process that is slow to respond
            status, page = http(url, tls, None, headers)
            if ("etcd_mvcc_put_total" in page and "etcd_server_has_leader" in page) or time.monotonic() > deadline:
                break
        assert status == 200 and "etcd_server_has_leader 1" in page and ("secretive" in page) == sees_keyspaces


@pytest.mark.slow
def test_no_operator_rpc_serves_a_tenant_or_a_user_without_the_root_role(deployment, proxy, root):
    entry = provision(root, "walker")
    east = deployment.clusters[0]
    tls = deployment.tls("walker")
    root.add_user("plain", PASSWORD)
    root_token, plain_token = (login(channel(east.addresses[0], east.tls), user) for user in ("root", "plain"))
    with ExitStack() as stack:
        tenant, direct = (stack.enter_context(channel(address, tls)) for address in (proxy.address, east.addresses[0]))
        wait_until(lambda: get(tenant) == "OK", "the tenant")
        with deployment.client(proxy, "walker") as db:
            db.add_user("root", PASSWORD)
            db.grant_role("root", "root")
            db.enable_auth()
        own_token = login(channel(proxy.address, tls), "root")
        change = ChangeRequest(action="UPDATE", id=entry.id, version=entry.version, settings={"weight": 1000})
        create = CreateRequest(name="walked", nonce=2, lineage=2, settings={"weight": 1000})
        requests = {
            **dict.fromkeys(methods.BY_SERVICE["Operator"]),
            **dict.fromkeys((methods.OPERATOR_CHANGE, methods.OPERATOR_CONFIGURE), change),
            **dict.fromkeys((methods.OPERATOR_CREATE, methods.OPERATOR_PROVISION), create),
            methods.OPERATOR_SHARE_RATES: ShareRequest(worker_id=1, keyspace_ids=[entry.id]),
            methods.OPERATOR_WATCH: rpc.WatchRequest(create_request={"key": b"k"}),
        }
        prefixes = ("", path_prefix(entry.id, ANY_EPOCH), path_prefix(entry.id, entry.epoch))
        logins = [(), *((("token", token), (OPERATOR_TOKEN, token)) for token in (own_token, plain_token))]
        before = root.call(LIST, ListRequest()).digest
        for path, request in [(prefix + path, request) for prefix in prefixes for path, request in requests.items()]:
            assert call(tenant, path, request, (("token", root_token),)).code == Code.UNIMPLEMENTED, path
            for metadata in logins:
                if path == methods.OPERATOR_WATCH:  # it rejects each create, and stays open
                    replies = direct.stream_stream(path)(
                        iter([request.SerializeToString()]), metadata=metadata, timeout=DEADLINE_S
                    )
                    assert rpc.WatchResponse.FromString(next(replies)).canceled
                    replies.cancel()
                    continue
                denied = (Code.PERMISSION_DENIED, Code.UNAUTHENTICATED, Code.UNIMPLEMENTED)
                status = call(direct, path, request, metadata)
                assert status.code in denied or status == errors.USER_NOT_FOUND, (path, metadata)
        assert root.call(LIST, ListRequest()).digest == before
        for path in (
            methods.OPERATOR_PROVISION,
            prefixes[1] + methods.OPERATOR_CONFIGURE,
            methods.OPERATOR_SHARE_RATES,
        ):
            request = requests[path.removeprefix(prefixes[1])]
            assert isinstance(call(direct, path, request, (("token", root_token),)), bytes), path

    url = f"https://{east.addresses[0]}/console/api/keyspace/v3/kv/range"
    body = b'{"key": "aw=="}'
    for operator, user, is_served in [
        (root_token, own_token, True),
        (plain_token, own_token, False),
        (own_token, own_token, False),
        (root_token, root_token, False),
    ]:
        headers = {"Grpc-Metadata-Kvorum-Keyspace": prefixes[2], f"Grpc-Metadata-{OPERATOR_TOKEN}": operator}
        assert (http(url, east.tls, body, headers | {"Authorization": user})[0] == 200) == is_served
        for _ in range(2):  # the second one finds its handler cached
            watch = url.replace("kv/range", "watch"), east.tls, b'{"create_request": %s}' % body
            reply = json.loads(http(*watch, headers | {"Authorization": user})[1]).get("result", {})
            assert bool(reply.get("created") and not reply.get("canceled")) == is_served


@pytest.mark.full
def test_operator_login_comes_from_the_environment(deployment, root):
    provision(root, "early")
    east = deployment.clusters[0]
    with east.proxy(SERVE) as proxy, channel(proxy.address, deployment.tls("early")) as client:
        assert "has not read the catalog" in get(client)
        wait_until(lambda: "--operator-user" in str(proxy.log_records("cannot read the catalog")), "the warning")
        proxy.stop()
        proxy.environment = {"KVORUM_OPERATOR_USER": "root", "KVORUM_OPERATOR_PASSWORD": PASSWORD}
        proxy.start()
        wait_until(lambda: get(client) == "OK", "the tenant")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "flags", "error"),
    [
        ("clusters: [{name: a, endpoints: ['127.0.0.1:1']}]", ["--serve-keyspaces"], ""),
        ("clusters: [{name: a, endpoints: ['127.0.0.1:1']}]", [], 'the field "tenants" is missing'),
        ("tenants: [{name: a, keyspace: a, default: true, limits: {watches: x}}]", [], "tenants[0].limits.watches"),
    ],
)
def test_validate_only_reports_the_file_and_exits(tmp_path, capsys, text, flags, error):
    (path := tmp_path / "file").write_text(text)
    arguments = ["start", "--validate-only", f"--namespaces-file={path}", "--listen-addr=127.0.0.1:0", *flags]
    assert run(ROOT, arguments, "proxy") == bool(error)
    output = capsys.readouterr()
    assert error in output.err and ("is valid" in output.out) == (not error)
