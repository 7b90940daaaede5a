"""Every cell of the table of credentials in docs/operations/identities.md, over gRPC and JSON."""

import base64
import contextlib
import ssl
import time

import pytest

from kvorum import TLS, errors
from kvorum.base.net import cluster_secret
from kvorum.base.net.cluster_secret import ClusterSecret
from kvorum.base.protocol import keyspaces, methods
from kvorum.base.protocol.identities import FORWARDED_USER, OWN_CALL, TenantMark, proxy_mark
from kvorum.base.protocol.relayed_renewals import PER_RENEWAL_TOKEN
from kvorum.errors import Code
from kvorum.pb import clients_pb2, identity_pb2, operator_pb2
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.relay_pb2 import RelayedRenewalRequest, RelayedRenewalResponse
from loadtest.harness.launcher import Kind
from loadtest.harness.proxies import Proxy
from tests.identities.site import HOST, OK, Site, grpc_call, grpc_channel, http_call

pytestmark = pytest.mark.live

NO_TLS, REVOKED, DENIED, ANONYMOUS = "no TLS", "revoked", "denied", "anonymous"

# The result of a call without a token: the keyspace and the user as which it acts, or why it fails. JSON never acts as
# the certificate's user, and a member's JSON API rejects a certificate with a name. `plain` is a proxy with --host's
# certificate, which trusts the same CAs as one with credentials.
TABLE = {
    # credential: (member, proxy, plain proxy, member's JSON, proxy's JSON)
    "root": ("root", "root without its role", ANONYMOUS, DENIED, ANONYMOUS),
    "user": ("alice", "alice", ANONYMOUS, DENIED, ANONYMOUS),
    "user with the root role": ("root", "admin", ANONYMOUS, DENIED, ANONYMOUS),
    "agent": ("agent-1", "agent-1", ANONYMOUS, DENIED, ANONYMOUS),
    "unknown name": (DENIED, DENIED, ANONYMOUS, DENIED, ANONYMOUS),
    "no name": (ANONYMOUS,) * 5,
    "member": (ANONYMOUS,) * 5,
    "plain proxy": (ANONYMOUS,) * 5,
    "proxy": (ANONYMOUS,) * 5,
    "proxy with a name": (ANONYMOUS,) * 5,
    "tenant": (NO_TLS, "shop: alice", DENIED, NO_TLS, "shop: " + ANONYMOUS),
    "tenant's root": (NO_TLS, "shop: root", DENIED, NO_TLS, "shop: " + ANONYMOUS),
    "tenant's agent": (NO_TLS, "shop: agent-1", DENIED, NO_TLS, "shop: " + ANONYMOUS),
    "tenant with another's name": (NO_TLS, DENIED, DENIED, NO_TLS, "shop: " + ANONYMOUS),
    "tenant from the client CA": (DENIED, "shop: alice", DENIED, DENIED, "shop: " + ANONYMOUS),
    "tenant of a replaced keyspace": (NO_TLS, DENIED, DENIED, NO_TLS, DENIED),
    "tenant with a malformed mark": (DENIED, DENIED, DENIED, DENIED, DENIED),
    "catalog's common name": (DENIED, "bank: " + ANONYMOUS, ANONYMOUS, DENIED, "bank: " + ANONYMOUS),
    "revoked user": (REVOKED, REVOKED, ANONYMOUS, REVOKED, REVOKED),
    "revoked tenant": (NO_TLS, REVOKED, DENIED, NO_TLS, REVOKED),
    "revoked proxy": (NO_TLS, NO_TLS, ANONYMOUS, REVOKED, REVOKED),
    **dict.fromkeys(("expired user", "expired tenant", "expired proxy"), (NO_TLS,) * 5),
    **dict.fromkeys(("foreign user", "foreign tenant", "foreign proxy", "peer"), (NO_TLS,) * 5),
}

PROBES = {"root": b"/only-root", "alice": b"/alice", "admin": b"/admin", "agent-1": b"/agents/agent-1/x"}
"""By user, a key that only it and root may read. Its value is the name of the keyspace."""


class World(Site):
    def add_certificate(self, label, cas, name, mark="", hosts=(), now_s=None):
        pair = cluster_secret.issue(cas, name, hosts, now_s or time.time(), 3600, mark)
        path = self.directory / f"{len(self.certificates)}.pem"
        path.write_text(pair.certificate_pem + pair.key_pem)
        self.certificates[label] = TLS(self.tls("root").ca, str(path), str(path))

    def set_up(self):
        self.start_cluster()
        self.member, self.certificates = self.members[0], {}
        for line in ("create shop", "create bank --common-name=bank-app --authority=localhost", "create old"):
            self.ctl(f"keyspace {line}")
        self.certificates["tenant of a replaced keyspace"] = self.issue("alice", "--tenant old", "old")
        for line in ("keyspace delete old --yes", "keyspace create old"):
            self.ctl(line)
        for keyspace in ("", "shop", "bank"):
            self._add_users(keyspace)
        self.entry = self._entry("shop")
        self._issue_all()
        self.proxy = self.start_proxy()
        files = self.certificates["plain proxy"]
        both_cas = self.directory / "both.pem"
        both_cas.write_text(cluster_secret.ca_bundle((*self.secret.client_cas, *self.secret.tenant_cas)))
        flags = {"cacert": files.ca, "cert": files.certificate, "key": files.key, "trusted-ca-file": str(both_cas)}
        flags |= {"cert-file": files.certificate, "key-file": files.key}
        self.plain = self.enter_context(Proxy(Kind.KVORUM, self.directory, [self.member.address], flags, "plain"))

    def _entry(self, name):
        with grpc_channel(self.member.address, self.tls("root")) as channel:
            _, catalog = grpc_call(channel, methods.OPERATOR_LIST, operator_pb2.ListRequest(names=[name]))
        return operator_pb2.Catalog.FromString(catalog).keyspaces[0].entry

    def _add_users(self, keyspace):
        options = f"--keyspace={keyspace}" if keyspace else ""
        self.add_agents(options)
        lines = [f"put {key.decode()} {keyspace or 'default'}" for key in PROBES.values()]
        for user in ("alice", "admin"):
            lines += [f"user add {user}:secret", f"role add {user}", f"user grant-role {user} {user}"]
            lines.append(f"role grant-permission {user} readwrite /{user}")
        lines += ["user add root:secret", "auth enable"] if keyspace else ["user grant-role admin root"]
        for line in lines:
            self.ctl(f"{options} {line}")

    def _issue_all(self):
        issued, secret, foreign = self.certificates, self.secret, ClusterSecret.create(time.time())
        names = {"user": "alice", "user with the root role": "admin", "agent": "agent-1", "unknown name": "mallory"}
        issued |= {label: self.issue(name) for label, name in (names | {"catalog's common name": "bank-app"}).items()}
        names = {"tenant": "alice", "tenant's root": "root", "tenant's agent": "agent-1", "revoked tenant": "alice"}
        for number, (label, name) in enumerate((names | {"tenant with another's name": "bank-app"}).items()):
            issued[label] = self.issue(name, "--tenant shop", f"tenant{number}")
        issued |= {
            "root": self.tls("root"),
            "no name": self.issue("browser", "--no-common-name"),
            "plain proxy": self.issue("plain", f"--host {HOST}"),
            "proxy": self.issue("proxy0", f"--proxy --host {HOST}"),
            "revoked proxy": self.issue("proxy1", f"--proxy --host {HOST}"),
            "revoked user": self.issue("alice", out="revoked"),
        }
        for label, file in (("member", "client.pem"), ("peer", "peer.pem")):
            issued[label] = TLS(self.tls("root").ca, *[str(self.directory / file)] * 2)
        mark = TenantMark("shop", self.entry.lineage).uri
        self.add_certificate("proxy with a name", secret.client_cas, "root", proxy_mark("p"), [HOST])
        self.add_certificate("tenant from the client CA", secret.client_cas, "alice", mark)
        self.add_certificate("tenant with a malformed mark", secret.client_cas, "root", "urn:kvorum:tenant:shop")
        for kind, source, now_s in (("expired", secret, time.time() - 7200), ("foreign", foreign, None)):
            self.add_certificate(f"{kind} user", source.client_cas, "root", now_s=now_s)
            self.add_certificate(f"{kind} tenant", source.tenant_cas, "root", mark, now_s=now_s)
            self.add_certificate(f"{kind} proxy", source.client_cas, "", proxy_mark("p"), [HOST], now_s)
        for label in ("revoked user", "revoked tenant", "revoked proxy"):
            self.ctl(f"certificate revoke {issued[label].certificate}")

    def channel(self, server, label):
        return grpc_channel(server.address, self.certificates[label])


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with World(tmp_path_factory.mktemp("credentials")) as world:
        world.set_up()
        yield world


def classify(code, text):
    if code == Code.UNAVAILABLE:
        return NO_TLS
    kinds = {errors.CERTIFICATE_REVOKED.message: REVOKED, errors.USER_EMPTY.message: ANONYMOUS}
    assert text in kinds or code == Code.PERMISSION_DENIED, text
    return kinds.get(text, DENIED)


def grpc_reader(channel, metadata=(), prefix=""):
    def read(key):
        status, reply = grpc_call(channel, prefix + methods.RANGE, rpc.RangeRequest(key=key), metadata)
        return (
            (None, rpc.RangeResponse.FromString(reply).kvs[0].value.decode())
            if status == OK
            else (classify(*status), "")
        )

    return read


def json_reader(server, tls, headers=(), root=""):
    def read(key):
        status, text = http_call(
            server.address, tls, f"{root}/v3/kv/range", {"key": base64.b64encode(key).decode()}, headers
        )
        if status == 200:
            return None, base64.b64decode(text.partition('"value":"')[2].partition('"')[0]).decode()
        kinds = {"revoked": REVOKED, "user name is empty": ANONYMOUS}
        return NO_TLS if not status else next((kind for part, kind in kinds.items() if part in text), DENIED), ""

    return read


def identity(read):
    """The first user whose probe can be read, with its keyspace, or else why none can."""
    for user, key in PROBES.items():
        error, keyspace = read(key)
        if error is None:
            return user if keyspace == "default" else f"{keyspace}: {user}"
        if error != DENIED:
            return error
    return DENIED


def check(actual, expected):
    """An anonymous call does not show its keyspace; `test_token_takes_precedence…` does."""
    assert actual == {"root without its role": DENIED}.get(expected, ANONYMOUS if ANONYMOUS in expected else expected)


@pytest.mark.slow
@pytest.mark.parametrize("label", TABLE)
def test_credential_acts_only_as_the_table_says(world, label):
    for server, expected in zip((world.member, world.proxy, world.plain), TABLE[label], strict=False):
        with world.channel(server, label) as channel:
            check(identity(grpc_reader(channel)), expected)
    for server, expected in zip((world.member, world.proxy), TABLE[label][3:], strict=True):
        check(identity(json_reader(server, world.certificates[label])), expected)
    expected = {NO_TLS: NO_TLS, REVOKED: REVOKED}.get(TABLE[label][3], DENIED if "tenant" in label else ANONYMOUS)
    assert identity(json_reader(world.member, world.certificates[label], root="/console/api")) == expected


@pytest.mark.slow
@pytest.mark.parametrize("label", [label for label, row in TABLE.items() if row[4].endswith(ANONYMOUS)])
def test_token_takes_precedence_and_stays_in_the_certificates_keyspace(world, label):
    expected = TABLE[label][4].replace(ANONYMOUS, "alice")
    with world.channel(world.proxy, label) as channel:
        _, reply = grpc_call(channel, methods.AUTHENTICATE, rpc.AuthenticateRequest(name="alice", password="secret"))
        token = rpc.AuthenticateResponse.FromString(reply).token
        assert identity(grpc_reader(channel, [("token", token)])) == expected
        for wrong in ("wrong", ""):
            status, _ = grpc_call(channel, methods.RANGE, rpc.RangeRequest(key=b"/alice"), [("token", wrong)])
            assert status == errors.INVALID_AUTH_TOKEN
    assert identity(json_reader(world.proxy, world.certificates[label], {"Authorization": token})) == expected


@pytest.mark.slow
@pytest.mark.parametrize("label", TABLE)
def test_only_a_proxys_credential_can_supply_a_name_and_only_to_a_member(world, label):
    metadata = [(FORWARDED_USER, b"admin"), (OWN_CALL, "1")]
    is_proxy = label in ("proxy", "proxy with a name")
    for server, expected in zip((world.member, world.proxy, world.plain), TABLE[label], strict=False):
        with world.channel(server, label) as channel:
            check(
                identity(grpc_reader(channel, metadata)), "admin" if is_proxy and server is world.member else expected
            )
    headers = {f"Grpc-Metadata-{FORWARDED_USER}": base64.b64encode(b"admin").decode()}
    for server, expected in zip((world.member, world.proxy), TABLE[label][3:], strict=True):
        check(identity(json_reader(server, world.certificates[label], headers)), expected)


@pytest.mark.parametrize("label", TABLE)
def test_only_root_and_a_proxy_reach_a_named_keyspace_at_a_member(world, label):
    prefix, metadata = keyspaces.path_prefix(world.entry.id, world.entry.epoch), [(FORWARDED_USER, b"root")]
    with world.channel(world.member, label) as channel:
        status, _ = grpc_call(channel, prefix + methods.RANGE, rpc.RangeRequest(key=b"/only-root"), metadata)
    if label in ("proxy", "proxy with a name"):
        assert status == OK
    else:  # the operator is admitted, but is no user there
        assert (status == errors.USER_EMPTY) == (TABLE[label][0] == "root") and status != OK


OWN_CALLS = {methods.OPERATOR_LIST, methods.OPERATOR_SHARE_RATES, methods.MEMBER_LIST, methods.CLIENTS_REPORT}
PUBLIC = {methods.AUTH_STATUS, methods.AUTHENTICATE, *methods.BY_SERVICE["Health"], *methods.BY_SERVICE["Join"]}
REQUESTS = {
    **dict.fromkeys((methods.RANGE, methods.RANGE_STREAM, methods.DELETE_RANGE), rpc.RangeRequest(key=b"k")),
    **dict.fromkeys((methods.PUT, methods.UNLOCK, methods.USAGE), rpc.PutRequest(key=b"k")),
    **dict.fromkeys((methods.WATCH, methods.OPERATOR_WATCH), rpc.WatchRequest(create_request={"key": b"k"})),
    methods.TXN: rpc.TxnRequest(success=[{"request_put": {"key": b"k"}}]),
    methods.USER_ADD_PATTERN: identity_pb2.AddPatternRequest(name="*"),
    methods.USER_ADD_WITH_ROLES: identity_pb2.AddWithRolesRequest(name="x*", is_pattern=True),
    methods.CLIENTS_REPORT: clients_pb2.ProxyReport(status={"address": "a", "has_stopped": True}),
}
STREAMS = {*methods.STREAMING, methods.OPERATOR_WATCH, methods.OPERATOR_SNAPSHOT, methods.CLIENTS_REPORT}
ALL_METHODS = [path for paths in methods.BY_SERVICE.values() for path in paths if path not in PUBLIC]


def succeeding(channel, metadata=(), prefix=""):
    found = set()
    for path in ALL_METHODS:
        request = REQUESTS.get(path, rpc.StatusRequest())
        status, reply = grpc_call(channel, prefix + path, request, metadata, is_stream=path in STREAMS)
        if status == OK and not (path.endswith("/Watch") and rpc.WatchResponse.FromString(reply).canceled):
            found.add(path)
    return found


@pytest.mark.slow
def test_proxys_credential_may_only_read_the_catalog_and_the_members_and_report(world):
    with world.channel(world.member, "proxy") as channel:
        assert succeeding(channel, [(OWN_CALL, "1")]) == OWN_CALLS
        assert succeeding(channel) == {methods.CLIENTS_REPORT}
        assert not succeeding(channel, [(OWN_CALL, "1")], keyspaces.path_prefix(world.entry.id, keyspaces.ANY_EPOCH))


@pytest.mark.slow
@pytest.mark.parametrize("label", ["no name", "member", "plain proxy", "revoked user", "revoked proxy"])
def test_unmarked_or_revoked_certificate_may_call_nothing(world, label):
    with world.channel(world.member, label) as channel:
        assert not succeeding(channel, [(OWN_CALL, "1")])


ANY_USER = {methods.LEASE_GRANT, methods.MEMBER_LIST, methods.ALARM, methods.STATUS, methods.KEEP_ALIVE}
ANY_USER |= {methods.TIME_TO_LIVE, methods.LEASE_LEASES, methods.USAGE}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["root", "admin", "agent-1"])
def test_forwarded_name_never_has_the_root_role_of_the_default_keyspace(world, name):
    with world.channel(world.member, "proxy") as channel:
        assert succeeding(channel, [(FORWARDED_USER, name.encode())]) - {methods.CLIENTS_REPORT} <= ANY_USER
    with world.channel(world.proxy, "root") as channel:
        assert succeeding(channel) <= ANY_USER


@pytest.mark.slow
@pytest.mark.parametrize("label", ["no name", "proxy"])
def test_anonymous_client_of_a_proxy_gains_nothing_from_its_credential(world, label):
    with world.channel(world.proxy, label) as channel:
        assert not succeeding(channel, [(OWN_CALL, "1")])
        assert not succeeding(channel, prefix=keyspaces.path_prefix(world.entry.id, world.entry.epoch))


@pytest.mark.parametrize(
    ("label", "name", "is_renewed"),
    [("proxy", "agent-1", True), ("proxy", "root", False), ("proxy", "agent-2", False), ("no name", "agent-1", False)],
)
def test_relayed_renewal_acts_as_its_name_only_from_a_proxy(world, label, name, is_renewed):
    client = world.client(world.proxy, world.certificates["agent"])
    lease = client.grant_lease(600)
    client.put("/agents/agent-1/leased", "", lease=lease)
    request = RelayedRenewalRequest(ID=lease, token=b"\0" + name.encode(), number=1)
    with world.channel(world.member, label) as channel:
        _, reply = grpc_call(channel, methods.KEEP_ALIVE, request, [("token", PER_RENEWAL_TOKEN)], is_stream=True)
    assert (RelayedRenewalResponse.FromString(reply).TTL > 0) == is_renewed
    client.revoke_lease(lease)


@pytest.mark.slow
def test_authority_selects_no_other_keyspace_for_a_tenant_and_carries_no_name_into_one(world):
    headers = {"Host": "localhost"}
    for label, keyspace in (("tenant", "shop"), ("root", "bank")):
        tls, login = world.certificates[label], {"name": "alice", "password": "secret"}
        reply = http_call(world.proxy.address, tls, "/v3/auth/authenticate", login, headers)[1]
        token = reply.partition('"token":"')[2].partition('"')[0]
        assert identity(json_reader(world.proxy, tls, headers | {"Authorization": token})) == f"{keyspace}: alice"


@pytest.mark.slow
@pytest.mark.parametrize("label", ["tenant", "revoked user", "user"])
def test_clients_are_listed_only_for_root(world, label):
    assert (
        world.run(
            "client list --command-timeout=1s" if label == "tenant" else "client list", tls=world.certificates[label]
        )[0]
        == 1
    )
    assert http_call(world.member.address, world.certificates[label], "/console/api/clients")[0] in (0, 400, 403)


@pytest.mark.slow
@pytest.mark.parametrize("label", [label for label in TABLE if label != "peer"])
def test_no_other_credential_is_valid_on_a_peer_port(world, label):
    """A peer port trusts only the peer CA, so this needs no server."""
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(world.directory / "peer.pem")
    server.load_verify_locations(world.directory / "peer-ca.pem")
    server.verify_mode = ssl.CERT_REQUIRED
    client = ssl.create_default_context(cafile=world.directory / "peer-ca.pem")
    client.load_cert_chain(world.certificates[label].certificate, world.certificates[label].key)
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = client.wrap_bio(to_client, to_server, server_hostname=HOST), server.wrap_bio(to_server, to_client, True)
    with pytest.raises(ssl.SSLCertVerificationError):
        for side in sides * 2:
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
