"""JSON web tokens: each signing method, invalid tokens, and unusable keys."""

from __future__ import annotations

import base64
import json
import time
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from kvorum import errors
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.node.config import AuthTokens, TokenKind
from kvorum.node.front.auth.jwt_tokens import VERIFY_ONLY, JwtTokens, check_keys, load_keys
from kvorum.node.links.requests import AuthMethod, pack_user
from kvorum.pb.rpc_pb2 import AuthenticateResponse, AuthStatusResponse
from tests.node.front.auth.fakes import FakeApply

METHODS = [*(f"{family}{bits}" for family in ("RS", "PS", "ES", "HS") for bits in (256, 384, 512)), "EdDSA"]
ALICE = {"username": "alice", "revision": 7}


@pytest.fixture(scope="module")
def keys(tmp_path_factory: pytest.TempPathFactory) -> dict[str, tuple[str, str]]:
    """By method: the files of a private and a public key; a shared secret is the first alone."""
    folder = tmp_path_factory.mktemp("keys")
    rsa_key = rsa.generate_private_key(65537, 2048)
    private_keys: dict[str, Any] = {
        **dict.fromkeys(("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"), rsa_key),
        "ES256": ec.generate_private_key(ec.SECP256R1()),
        "ES384": ec.generate_private_key(ec.SECP384R1()),
        "ES512": ec.generate_private_key(ec.SECP521R1()),
        "EdDSA": ed25519.Ed25519PrivateKey.generate(),
    }
    files = {}
    for method, key in private_keys.items():
        private, public = folder / f"{method}.key", folder / f"{method}.pub"
        private.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        public.write_bytes(key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
        files[method] = (str(private), str(public))
    secret = folder / "secret"
    secret.write_bytes(bytes(range(64)))
    files.update(dict.fromkeys(("HS256", "HS384", "HS512"), (str(secret), "")))
    return files


def settings(method: str, private: str = "", public: str = "", ttl_s: float = 300) -> AuthTokens:
    return AuthTokens(TokenKind.JWT, ttl_s, method, public, private)


class Front:
    """A `JwtTokens` provider with synchronous helpers."""

    def __init__(self, config: AuthTokens) -> None:
        self.apply = FakeApply()
        self.keys = load_keys(config)
        self.tokens = JwtTokens(
            config,
            self.keys,
            self.apply.calls,
            call_later=self.apply.clock.call_later,
            run_in_thread=lambda work, done: done(work()),
            unix_s=time.time,
        )

    def verify(self, text: str) -> object:
        results: list[object] = []
        self.tokens.resolve(text, results.append)
        (response,) = results
        return response

    def issue(self, name: str, revision: int) -> str:
        results: list[Any] = []
        self.tokens.issue(name, b"hash", revision, results.append)
        self.apply.reply(self.apply.read()[0], AuthStatusResponse().SerializeToString())
        token: str = AuthenticateResponse.FromString(results[0]).token
        return token


@pytest.mark.parametrize("method", METHODS)
def test_a14_issued_jwt_verifies_with_every_sign_method(keys: dict[str, tuple[str, str]], method: str) -> None:
    private, public = keys[method]
    front = Front(settings(method, private, public))
    before = int(time.time())
    text = front.issue("alice", 7)
    claims = jwt.decode(text, options={"verify_signature": False})
    assert (claims["username"], claims["revision"]) == ("alice", 7)
    assert before <= claims["exp"] - 300 <= time.time()
    identity = pack_user("alice", 7, AuthMethod.CLAIM)
    assert front.verify(text) == identity
    assert front.tokens.cached_user(text) == identity
    head, body, signature = text.split(".")
    forged = "B" if signature[8] == "A" else "A"
    assert front.verify(f"{head}.{body}.{signature[:8]}{forged}{signature[9:]}") == errors.INVALID_AUTH_TOKEN


@pytest.mark.parametrize("method", ["RS256", "ES256", "EdDSA"])
def test_public_key_only_verifies_but_cannot_issue_tokens(keys: dict[str, tuple[str, str]], method: str) -> None:
    private, public = keys[method]
    text = Front(settings(method, private)).issue("alice", 7)
    front = Front(settings(method, public=public))
    assert front.verify(text) == pack_user("alice", 7, AuthMethod.CLAIM)
    results: list[object] = []
    front.tokens.issue("alice", b"hash", 7, results.append)
    assert results == [VERIFY_ONLY]


def encoded(part: object) -> str:
    return base64.urlsafe_b64encode(json.dumps(part).encode()).rstrip(b"=").decode()


@pytest.mark.slow
def test_a16_malformed_unsigned_expired_or_forged_jwt_is_rejected(keys: dict[str, tuple[str, str]]) -> None:
    private, public = keys["RS256"]
    front = Front(settings("RS256", private))
    signing: Any = front.keys.signing_key

    def signed(claims: dict[str, Any]) -> str:
        return jwt.encode(claims, signing, "RS256")

    unsigned = f"{encoded({'alg': 'none', 'typ': 'JWT'})}.{encoded(ALICE)}."
    # the public key, which everybody may have, as the secret of a method with one key
    confused = f"{encoded({'alg': 'HS256', 'typ': 'JWT'})}.{encoded(ALICE)}"
    mac = jwt.get_algorithm_by_name("HS256").sign(confused.encode(), Path(public).read_bytes())
    deep = base64.urlsafe_b64encode(b'{"alg":' + b"[" * 30_000).rstrip(b"=").decode()
    for text in (
        *("", "a", "a.b", "a.b.c", "abcdefghijklmnop.12", "\udcff.a.b", f"{deep}.{encoded(ALICE)}.AAAA"),
        *(unsigned, unsigned + "AAAA", f"{confused}.{base64.urlsafe_b64encode(mac).rstrip(b'=').decode()}"),
        jwt.encode(ALICE, jwt.Key.load(signing.prepared, "RS512")),
        *(signed({"username": "alice"}), signed({"revision": 7}), signed({"username": 5, "revision": 7})),
        *(signed(ALICE | {"revision": wrong}) for wrong in ("7", -1, True, None, float("nan"), float("inf"), 1 << 64)),
        *(signed(ALICE | {"exp": wrong}) for wrong in (int(time.time()) - 1, 0, "soon", "99999999999", None, [])),
        *(signed(ALICE | {"exp": wrong}) for wrong in (float("inf"), float("nan"))),
        signed(ALICE | {"nbf": int(time.time()) + 60}),
        signed(ALICE | {"username": "a" * 5000}),
        signed(ALICE | {"username": "\ud800"}),
    ):
        assert front.verify(text) == errors.INVALID_AUTH_TOKEN, text[:200]
        assert front.tokens.cached_user(text) is None


def test_extra_claims_in_validly_signed_jwt_are_ignored(keys: dict[str, tuple[str, str]]) -> None:
    front = Front(settings("HS256", keys["HS256"][0]))
    signing: Any = front.keys.signing_key
    others = {"aud": "all", "iss": "me", "sub": 5, "jti": 5, "iat": time.time() + 60, "revision": 7.0}
    assert front.verify(jwt.encode(ALICE | others, signing, "HS256")) == pack_user("alice", 7, AuthMethod.CLAIM)


def test_cached_jwt_is_evicted_on_expiry(keys: dict[str, tuple[str, str]]) -> None:
    front = Front(settings("HS256", keys["HS256"][0], ttl_s=60))
    text = front.issue("alice", 7)
    front.verify(text)
    front.apply.clock.advance(50)
    assert front.tokens.cached_user(text) is not None
    epoch = front.tokens.epoch
    front.apply.clock.advance(10)
    assert front.tokens.cached_user(text) is None and front.tokens.epoch != epoch


@pytest.mark.slow
def test_unusable_jwt_keys_fail_startup(keys: dict[str, tuple[str, str]], tmp_path: Path) -> None:
    (tmp_path / "empty").touch()
    (tmp_path / "text").write_text("no key")
    other = rsa.generate_private_key(65537, 2048)
    (tmp_path / "other").write_bytes(other.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
    lines: list[bytes] = []
    log = Logger((lambda _level, line: lines.append(line),), Level.INFO, LogFormat.CONSOLE, lambda: 0)
    for method, private, public, text in (
        ("RS256", "", "", "missing key data"),
        ("HS256", "", "", "missing key data"),
        ("HS256", str(tmp_path / "empty"), "", "missing key data"),
        (
            "RS256",
            str(tmp_path / "absent"),
            "",
            f"invalid auth options: cannot read {tmp_path}/absent: No such file or directory",
        ),
        ("RS256", str(tmp_path / "text"), "", f"cannot use {tmp_path}/text, a key of --auth-token: "),
        ("RS256", keys["RS256"][0], str(tmp_path / "other"), "public and private keys don't match"),
        ("RS256", keys["ES256"][0], "", "are not valid for RS256"),
        ("ES384", keys["ES256"][0], "", "are not valid for ES384"),
        ("ES384", "", keys["ES256"][1], "are not valid for ES384"),
        ("EdDSA", "", keys["ES256"][1], "are not valid for EdDSA"),
        ("HS256", keys["RS256"][1], "", "cannot use the keys"),
    ):
        with pytest.raises(StartFailed, match=text):
            check_keys(settings(method, private, public), log)
    assert lines == []
    (tmp_path / "short").write_text("secret")
    check_keys(settings("HS256", str(tmp_path / "short")), log)
    assert len(lines) == 1 and b"weak" in lines[0]
