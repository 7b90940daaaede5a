"""Tenants by user, in front of a member with authentication: the proxy learns a token's user from the cluster."""

import base64
from collections.abc import Iterator
from pathlib import Path

import orjson
import pytest
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from kvorum import errors
from kvorum.errors import Code
from kvorum.pb.auth_pb2 import Permission
from kvorum.pb.rpc_pb2 import (
    AuthEnableRequest,
    AuthenticateRequest,
    AuthRoleAddRequest,
    AuthRoleGrantPermissionRequest,
    AuthUserAddRequest,
    AuthUserGrantRoleRequest,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
)
from loadtest.harness.launcher import Kind, Server
from tests.calls import Api
from tests.servers import start_in_process, start_in_process_proxy

FILE = """
reader: {user: counter, password: secret}
tenants:
  - {name: alpha, namespace: alpha/, users: [alice], limits: {keys: 2}}
  - {name: beta, namespace: beta/, users: [bob]}
"""


@pytest.fixture(scope="module")
def jwt_keys(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    directory = tmp_path_factory.mktemp("keys")
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    private, public = directory / "private.pem", directory / "public.pem"
    private.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
        )
    )
    public.write_bytes(
        key.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    )
    return private, public


@pytest.fixture(scope="module", params=["simple", "jwt"])
def token_type(request: pytest.FixtureRequest) -> str:
    kind: str = request.param
    return kind


@pytest.fixture(
    scope="module", params=[Kind.KVORUM, pytest.param(Kind.ETCD, marks=pytest.mark.live)], ids=lambda kind: kind.value
)
def cluster(token_type: str, jwt_keys: tuple[Path, Path], request: pytest.FixtureRequest) -> Iterator[Server]:
    """A server with authentication: alice and bob may access all keys, so only the proxy isolates them."""
    option = (
        token_type
        if token_type == "simple"
        else f"jwt,pub-key={jwt_keys[1]},priv-key={jwt_keys[0]},sign-method=RS256,ttl=10m"
    )
    with start_in_process({"auth-token": option}, request.param) as server:
        with Api(server.address) as root:
            root(AuthRoleAddRequest(name="all"))
            root(
                AuthRoleGrantPermissionRequest(
                    name="all", perm=Permission(permType="READWRITE", key=b"\0", range_end=b"\0")
                )
            )
            for user, role in (("root", "root"), ("alice", "all"), ("bob", "all"), ("eve", "all"), ("counter", "all")):
                root(AuthUserAddRequest(name=user, password="secret"))
                root(AuthUserGrantRoleRequest(user=user, role=role))
            root(AuthEnableRequest())
        yield server


@pytest.fixture(scope="module")
def users_proxy(cluster: Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    path = tmp_path_factory.mktemp("users") / "tenants.yaml"
    path.write_text(FILE)
    with start_in_process_proxy([cluster.address], {"namespaces-file": str(path)}) as proxy:
        yield proxy


def login(address: str, user: str) -> str:
    with Api(address) as api:
        return str(api(AuthenticateRequest(name=user, password="secret")).token)


def connect(address: str, token: str) -> Api:
    return Api(address, metadata=(("token", token),))


def forged_token(algorithm: str) -> str:
    """A token for alice that is signed with an unknown key, or unsigned."""
    claims = {"username": "alice", "revision": 1 << 30, "exp": 1 << 33}
    parts = [base64.urlsafe_b64encode(orjson.dumps(part)).rstrip(b"=") for part in ({"alg": algorithm}, claims)]
    signature = b""
    if algorithm != "none":
        key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
        signature = key.sign(b".".join(parts), padding.PKCS1v15(), hashes.SHA256())
    return b".".join([*parts, base64.urlsafe_b64encode(signature).rstrip(b"=")]).decode()


@pytest.mark.slow
def test_authenticated_user_gets_its_tenants_namespace_and_limits(users_proxy: Server, cluster: Server) -> None:
    with (
        connect(users_proxy.address, login(users_proxy.address, "alice")) as alice,
        connect(users_proxy.address, login(users_proxy.address, "bob")) as bob,
        connect(cluster.address, login(cluster.address, "root")) as root,
    ):
        alice(PutRequest(key=b"a"))
        assert bob(RangeRequest(key=b"\0", range_end=b"\0")).count == 0
        assert root(RangeRequest(key=b"alpha/a")).count == 1
        alice(PutRequest(key=b"b"))
        status = alice.status(PutRequest(key=b"c"))
        assert (status.code, status.message) == (Code.RESOURCE_EXHAUSTED, 'tenant "alpha" is over its limit: keys is 2')
        alice(DeleteRangeRequest(key=b"\0", range_end=b"\0"))


@pytest.mark.slow
def test_user_without_tenant_and_anonymous_caller_are_rejected(users_proxy: Server) -> None:
    with (
        connect(users_proxy.address, login(users_proxy.address, "eve")) as eve,
        Api(users_proxy.address) as anonymous,
    ):
        for api in (eve, anonymous):
            assert api.status(RangeRequest(key=b"a")).message == "no namespace is served to this caller"


def test_wrong_password_gets_the_members_auth_error(users_proxy: Server) -> None:
    with Api(users_proxy.address) as api:
        assert api.status(AuthenticateRequest(name="alice", password="wrong")) == errors.AUTH_FAILED


@pytest.mark.slow
def test_token_issued_by_member_is_accepted_and_forged_ones_are_not(users_proxy: Server, cluster: Server) -> None:
    # A JWT names its user and the cluster verifies it; a simple token is probed.
    with connect(users_proxy.address, login(cluster.address, "bob")) as bob:
        assert bob(RangeRequest(key=b"\0", range_end=b"\0")).count == 0
    for token in (forged_token("RS256"), forged_token("none"), "no token", "a.b.c", ".."):
        with connect(users_proxy.address, token) as forger:
            assert forger.status(RangeRequest(key=b"a")) == errors.INVALID_AUTH_TOKEN
            assert forger.status(PutRequest(key=b"a")) == errors.INVALID_AUTH_TOKEN
