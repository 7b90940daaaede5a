"""Tokens and certificates, on dedicated servers because they depend on flags: the rules of behaviour.md, section 16."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from kvorum import errors
from kvorum.errors import Status
from kvorum.pb.auth_pb2 import UserAddOptions
from kvorum.pb.rpc_pb2 import (
    AuthRoleAddRequest,
    AuthStatusRequest,
    AuthUserAddRequest,
    AuthUserGrantRoleRequest,
    PutRequest,
    RangeRequest,
)
from loadtest.harness.launcher import Kind, Port, Server, etcd_tool, wait_until
from tests.calls import OK
from tests.clients.etcdctl import environment
from tests.differential.realm import Realm, read
from tests.node.raft.peers.certificates import Authority, Files
from tests.servers import COMMON_FLAGS, start
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

GET = RangeRequest(key=b"a")
OLD_REVISION_MESSAGES = (errors.AUTH_OLD_REVISION.message, "auth: revision in header is old")
"""X39: the second is what 3.5.1 says."""

StartWithAuth = Callable[..., tuple[Server, Realm]]


@pytest.fixture
def start_with_auth(kind: Kind) -> Iterator[StartWithAuth]:
    """Starts a server with these flags and enables authentication."""
    with ExitStack() as stack:

        def start_with_auth(**flags: str) -> tuple[Server, Realm]:
            server_flags = {name.replace("_", "-"): value for name, value in flags.items()}
            server = stack.enter_context(start(kind, server_flags))
            realm = Realm(kind, server.address)
            stack.callback(realm.close)
            realm.enable_auth()
            return server, realm

        yield start_with_auth


@pytest.mark.timed
def test_A11_A13_simple_token_expires_when_unused_and_on_restart(start_with_auth: StartWithAuth) -> None:
    server, realm = start_with_auth(auth_token_ttl="2")
    realm.add_user("alice", read(b"a"))
    used = realm.log_in("alice")
    unused = []
    for _ in range(40):
        unused.append(realm.log_in("alice"))
        assert used.status(GET) == OK  # the logins together may take longer than its TTL
    started_at = time.monotonic()

    def has_token_expired() -> bool:
        """Each token is used at most once, because a use extends its lifetime."""
        assert used.status(GET) == OK
        passed = int((time.monotonic() - started_at) / 0.25)
        return unused[passed].status(GET) == errors.INVALID_AUTH_TOKEN

    wait_until(has_token_expired, "a token to expire", 9.0)
    assert used.status(GET) == OK
    server.restart()
    assert used.status(GET, wait_for_ready=True) == errors.INVALID_AUTH_TOKEN
    assert realm.log_in("alice").status(GET) == OK


@pytest.fixture(scope="module")
def signing_key() -> Any:
    return rsa.generate_private_key(65537, 2048)


@pytest.fixture(scope="module")
def key_files(signing_key: Any, tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """Paths of the private and the public key."""
    folder = tmp_path_factory.mktemp("keys")
    private, public = folder / "private.pem", folder / "public.pem"
    private.write_bytes(signing_key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()))
    public.write_bytes(signing_key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
    return private, public


def test_A14_jwt_claims_and_signature_are_verified_and_token_survives_restart(
    start_with_auth: StartWithAuth, signing_key: Any, key_files: tuple[Path, Path]
) -> None:
    private, public = key_files
    server, realm = start_with_auth(auth_token=f"jwt,sign-method=RS256,priv-key={private},pub-key={public},ttl=1m")
    realm.add_user("alice", read(b"a"))
    realm.log_in_as_root()  # the token from before is old
    text = realm.token("alice", "secret")
    claims = jwt.decode(text, jwt.Key.load(signing_key.public_key(), "RS256"))
    assert set(claims) == {"username", "revision", "exp"}
    assert claims["username"] == "alice"
    assert claims["revision"] == realm(AuthStatusRequest()).authRevision
    assert 50 < claims["exp"] - time.time() <= 60

    def outcome(changes: Mapping[str, Any], method: str = "RS256", key: Any = signing_key) -> Status:
        bound_key = None if key is None else jwt.Key.load(key, method)
        return realm.client_with_token(jwt.encode(claims | changes, bound_key, method)).status(GET)

    assert outcome({}) == OK
    for other in (-1, 10**6):
        assert outcome({"revision": claims["revision"] + other}).message in OLD_REVISION_MESSAGES, other
    assert outcome({"username": "absent"}) == errors.PERMISSION_DENIED
    for changes in ({"exp": int(time.time()) - 1}, {"nbf": int(time.time()) + 60}):  # Z6: no claims of other types
        assert outcome(changes) == errors.INVALID_AUTH_TOKEN, changes
    assert outcome({}, "RS512") == errors.INVALID_AUTH_TOKEN
    assert outcome({}, "none", None) == errors.INVALID_AUTH_TOKEN
    assert outcome({}, key=rsa.generate_private_key(65537, 2048)) == errors.INVALID_AUTH_TOKEN
    server.restart()
    assert realm.client_with_token(text).status(GET, wait_for_ready=True) == OK
    realm(AuthRoleAddRequest(name="new"))
    assert realm.client_with_token(text).status(GET).message in OLD_REVISION_MESSAGES


# certificates


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("authority"), "ours")


class MtlsServer:
    """A server that requires client certificates and takes the user from their common name."""

    def __init__(self, server: Server, ca: Authority) -> None:
        self.server = server
        self.ca = ca

    def get(self, files: Files, *options: str) -> str:
        """Reads a key with etcdctl and returns the value or the error output."""
        tls_flags = (f"--cert={files.certificate}", f"--key={files.key}", f"--cacert={self.ca.file}")
        command = [str(etcd_tool("etcdctl")), f"--endpoints=https://{self.server.address}", *tls_flags, *options]
        result = subprocess.run(
            [*command, "get", "a", "--print-value-only"],
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            env=environment(),
            check=False,
        )
        return result.stdout.strip() or result.stderr

    def post(self, files: Files, *options: str, prefix: str = "") -> str:
        """Reads the key through the JSON gateway and returns status and body."""
        tls_flags = ["--cert", str(files.certificate), "--key", str(files.key), "--cacert", str(self.ca.file)]
        url = f"https://{self.server.address}{prefix}/v3/kv/range"
        command = ["curl", "-s", "-w", "%{http_code}", *tls_flags, *options, "-d", '{"key": "YQ=="}', url]
        result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        return result.stdout[-3:] + " " + result.stdout[:-3]


@pytest.fixture
def secure(kind: Kind, ca: Authority, tmp_path: Path) -> Iterator[MtlsServer]:
    """Also serves plain HTTP, without client certificates, for the set-up."""
    server_cert = ca.certificate("member")
    with ExitStack() as stack:
        port = Port()
        stack.callback(port.release)
        plain = f"127.0.0.1:{port.number}"
        server = Server(kind, tmp_path)
        server.flags |= COMMON_FLAGS | {
            "listen-client-urls": f"https://{server.address},http://{plain}",
            "advertise-client-urls": f"https://{server.address}",
            "cert-file": str(server_cert.certificate),
            "key-file": str(server_cert.key),
            "client-cert-auth": "true",
            "trusted-ca-file": str(ca.file),
        }
        stack.callback(server.close)
        server.start()
        realm = Realm(kind, plain)
        stack.callback(realm.close)
        realm.enable_auth()
        realm(PutRequest(key=b"a", value=b"seen"))
        realm.add_role("reader", read(b"a"))
        realm(AuthUserAddRequest(name="alice", options=UserAddOptions(no_password=True)))
        realm(AuthUserGrantRoleRequest(user="alice", role="reader"))
        realm.add_user("bob")
        yield MtlsServer(server, ca)


def test_A54_A55_A56_certificate_common_name_is_the_user_except_at_json_gateway(
    secure: MtlsServer, ca: Authority
) -> None:
    alice, bob, nameless = (ca.certificate(name) for name in ("alice", "bob", ""))
    assert secure.get(alice) == "seen"
    assert "etcdserver: permission denied" in secure.get(bob)
    assert "etcdserver: permission denied" in secure.get(ca.certificate("absent"))
    assert "etcdserver: permission denied" in secure.get(alice, "--user=bob:secret"), "a token wins"
    ignored = "CommonName of client sending a request against gateway will be ignored and not used as expected\n"
    assert secure.post(alice) == f"400 {ignored}"
    assert secure.post(nameless).startswith("400 ")
    assert errors.USER_EMPTY.message in secure.post(nameless)
    if secure.server.kind is Kind.KVORUM:  # its console admits such a certificate, but not as a user
        for version in ("--http1.1", "--http2"):
            assert errors.USER_EMPTY.message in secure.post(alice, version, prefix="/console/api")
