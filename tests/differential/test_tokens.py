"""Tokens and certificates at servers of their own, since flags decide about them: rows of behaviour.md, section 16."""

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
from tests.servers import ALWAYS, start

GET = RangeRequest(key=b"a")
TIMEOUT_S = 30.0
OLD = (errors.AUTH_OLD_REVISION.message, "auth: revision in header is old")
"""X39: the second is what 3.5.1 says."""

Begin = Callable[..., tuple[Server, Realm]]


@pytest.fixture
def begin(kind: Kind) -> Iterator[Begin]:
    """Starts a server with these flags, its users on."""
    with ExitStack() as stack:

        def begin(**flags: str) -> tuple[Server, Realm]:
            given = {name.replace("_", "-"): value for name, value in flags.items()}
            server = stack.enter_context(start(kind, given))
            realm = Realm(kind, server.address)
            stack.callback(realm.close)
            realm.turn_on()
            return server, realm

        yield begin


def test_A11_A13_a_token_ends_some_time_after_its_last_use_and_with_the_server(begin: Begin) -> None:
    server, realm = begin(auth_token_ttl="2")
    realm.add_user("alice", read(b"a"))
    used = realm.log_in("alice")
    unused = [realm.log_in("alice") for _ in range(40)]
    began = time.monotonic()

    def has_one_ended() -> bool:
        """Each is used once at most: a use would let it live on."""
        assert used.status(GET) == OK
        passed = int((time.monotonic() - began) / 0.25)
        return unused[passed].status(GET) == errors.INVALID_AUTH_TOKEN

    wait_until(has_one_ended, "a token to end", 9.0)
    assert used.status(GET) == OK
    server.restart()
    assert used.status(GET, wait_for_ready=True) == errors.INVALID_AUTH_TOKEN
    assert realm.log_in("alice").status(GET) == OK


@pytest.fixture(scope="module")
def signing() -> Any:
    return rsa.generate_private_key(65537, 2048)


@pytest.fixture(scope="module")
def key_files(signing: Any, tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """Of the private key, and of the public one."""
    folder = tmp_path_factory.mktemp("keys")
    private, public = folder / "private.pem", folder / "public.pem"
    private.write_bytes(signing.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()))
    public.write_bytes(signing.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
    return private, public


def test_A14_json_web_tokens(begin: Begin, signing: Any, key_files: tuple[Path, Path]) -> None:
    private, public = key_files
    server, realm = begin(auth_token=f"jwt,sign-method=RS256,priv-key={private},pub-key={public},ttl=1m")
    realm.add_user("alice", read(b"a"))
    realm.log_in_as_root()  # the token from before is old
    text = realm.token("alice", "secret")
    claims = jwt.decode(text, signing.public_key(), ["RS256"])
    assert set(claims) == {"username", "revision", "exp"}
    assert claims["username"] == "alice"
    assert claims["revision"] == realm(AuthStatusRequest()).authRevision
    assert 50 < claims["exp"] - time.time() <= 60

    def outcome(changes: Mapping[str, Any], method: str = "RS256", key: Any = signing) -> Status:
        return realm.bearing(jwt.encode(claims | changes, key, method)).status(GET)

    assert outcome({}) == OK
    for other in (-1, 10**6):
        assert outcome({"revision": claims["revision"] + other}).message in OLD, other
    assert outcome({"username": "absent"}) == errors.PERMISSION_DENIED
    for changes in ({"exp": int(time.time()) - 1}, {"nbf": int(time.time()) + 60}):  # Z6: no claims of other types
        assert outcome(changes) == errors.INVALID_AUTH_TOKEN, changes
    assert outcome({}, "RS512") == errors.INVALID_AUTH_TOKEN
    assert outcome({}, "none", None) == errors.INVALID_AUTH_TOKEN
    assert outcome({}, key=rsa.generate_private_key(65537, 2048)) == errors.INVALID_AUTH_TOKEN
    server.restart()
    assert realm.bearing(text).status(GET, wait_for_ready=True) == OK
    realm(AuthRoleAddRequest(name="new"))
    assert realm.bearing(text).status(GET).message in OLD


# certificates


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("authority"), "ours")


class Secure:
    """A server that asks for certificates and takes their names for users; alice and bob have no password."""

    def __init__(self, server: Server, authority: Authority) -> None:
        self.server = server
        self.authority = authority

    def get(self, files: Files, *options: str) -> str:
        """What etcdctl says when it reads a key: its value or the error."""
        shown = (f"--cert={files.certificate}", f"--key={files.key}", f"--cacert={self.authority.file}")
        command = [str(etcd_tool("etcdctl")), f"--endpoints=https://{self.server.address}", *shown, *options]
        done = subprocess.run(
            [*command, "get", "a", "--print-value-only"],
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            env=environment(),
            check=False,
        )
        return done.stdout.strip() or done.stderr

    def post(self, files: Files) -> str:
        """Status and body of the same as JSON."""
        shown = ["--cert", str(files.certificate), "--key", str(files.key), "--cacert", str(self.authority.file)]
        url = f"https://{self.server.address}/v3/kv/range"
        command = ["curl", "-s", "-w", "%{http_code}", *shown, "-d", '{"key": "YQ=="}', url]
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
        return done.stdout[-3:] + " " + done.stdout[:-3]


@pytest.fixture
def secure(kind: Kind, authority: Authority, tmp_path: Path) -> Iterator[Secure]:
    """Serves http too, where nobody is asked for a certificate: by that it is set up."""
    shown = authority.certificate("member")
    with ExitStack() as stack:
        port = Port()
        stack.callback(port.release)
        plain = f"127.0.0.1:{port.number}"
        server = Server(kind, tmp_path)
        server.flags |= ALWAYS | {
            "listen-client-urls": f"https://{server.address},http://{plain}",
            "advertise-client-urls": f"https://{server.address}",
            "cert-file": str(shown.certificate),
            "key-file": str(shown.key),
            "client-cert-auth": "true",
            "trusted-ca-file": str(authority.file),
        }
        stack.callback(server.close)
        server.start()
        realm = Realm(kind, plain)
        stack.callback(realm.close)
        realm.turn_on()
        realm(PutRequest(key=b"a", value=b"seen"))
        realm.add_role("reader", read(b"a"))
        realm(AuthUserAddRequest(name="alice", options=UserAddOptions(no_password=True)))
        realm(AuthUserGrantRoleRequest(user="alice", role="reader"))
        realm.add_user("bob")
        yield Secure(server, authority)


def test_A54_A55_A56_users_by_the_name_in_their_certificate(secure: Secure, authority: Authority) -> None:
    alice, bob, nobody = (authority.certificate(name) for name in ("alice", "bob", ""))
    assert secure.get(alice) == "seen"
    assert "etcdserver: permission denied" in secure.get(bob)
    assert "etcdserver: permission denied" in secure.get(authority.certificate("absent"))
    assert "etcdserver: permission denied" in secure.get(alice, "--user=bob:secret"), "a token wins"
    ignored = "CommonName of client sending a request against gateway will be ignored and not used as expected\n"
    assert secure.post(alice) == f"400 {ignored}"
    assert secure.post(nobody).startswith("400 ")
    assert errors.USER_EMPTY.message in secure.post(nobody)
