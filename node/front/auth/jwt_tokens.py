"""JWT authentication in the front: tokens are signed by any holder of the key and verified locally (A14)."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import jwt
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey, EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey, RSAPublicKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key, load_pem_public_key

from kvorum import errors
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.runtime.side_thread import RunInThread
from kvorum.base.telemetry.log import Logger
from kvorum.base.timers import CallLater
from kvorum.base.wire.tls.pem import load_leaf, normalize
from kvorum.errors import Code, Status
from kvorum.node.config import AuthTokens
from kvorum.node.front.auth.tokens import UserCallback, respond_with_token
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.links.requests import MAX_NAME_BYTES, AuthMethod, pack_user

VERIFY_ONLY: Final = Status(Code.UNKNOWN, "auth: token signing attempted with verify-only key")

MAX_CACHED: Final = 10_000
"""Size of the verified token cache; checking a signature takes 50 us."""

RECHECK_S: Final = 3600.0

_UNVERIFIED_CLAIMS: Final[Any] = {f"verify_{claim}": False for claim in ("iat", "aud", "iss", "sub", "jti")}

type PrivateKey = RSAPrivateKey | EllipticCurvePrivateKey | Ed25519PrivateKey
type PublicKey = RSAPublicKey | EllipticCurvePublicKey | Ed25519PublicKey

_KEY_TYPES: Final[dict[str, tuple[type[Any], type[Any]]]] = {
    "RS": (RSAPrivateKey, RSAPublicKey),
    "PS": (RSAPrivateKey, RSAPublicKey),
    "ES": (EllipticCurvePrivateKey, EllipticCurvePublicKey),
    "Ed": (Ed25519PrivateKey, Ed25519PublicKey),
}

_CURVE_BITS: Final = {"ES256": 256, "ES384": 384, "ES512": 521}


@dataclass(repr=False)
class JwtKeys:
    signing_key: jwt.Key | None  # None on a verify-only member
    verification_key: jwt.Key


warnings.simplefilter("ignore", jwt.InsecureKeyLengthWarning)  # `check_keys` logs it once


def check_keys(settings: AuthTokens, log: Logger) -> None:
    """Validates the keys at startup, before the fronts are forked. Raises StartFailed."""
    signing_key = load_keys(settings).signing_key
    if signing_key is not None:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", jwt.InsecureKeyLengthWarning)
            try:
                jwt.encode({}, signing_key)
            except (jwt.PyJWTError, ValueError, TypeError) as error:
                raise StartFailed(f"auth: cannot use the keys of --auth-token: {error}") from None
        for warning in caught:
            log.warn("the key of --auth-token is weak", reason=str(warning.message))


def load_keys(settings: AuthTokens) -> JwtKeys:
    """Reads the files that --auth-token names, and binds their keys to its method. Raises StartFailed."""
    private_key, public_key = _read_keys(settings)
    try:
        signing_key = None if private_key is None else jwt.Key.load(private_key, settings.sign_method)
        verification_key = jwt.Key.load(public_key, settings.sign_method)
    except jwt.InvalidKeyError as error:
        raise StartFailed(f"auth: cannot use the keys of --auth-token: {error}") from None
    return JwtKeys(signing_key, verification_key)


def _read_keys(settings: AuthTokens) -> tuple[PrivateKey | bytes | None, PublicKey | bytes]:
    """The signing key, if there is one, and the verification key. Raises StartFailed."""
    method = settings.sign_method
    if method.startswith("HS"):
        secret = _read_key_file(settings.private_key_file)
        if not secret:
            raise StartFailed("auth: missing key data")
        return secret, secret
    signing_key: Any = None
    verification_key: Any = None
    private_kind, public_kind = _KEY_TYPES[method[:2]]
    path = settings.private_key_file
    try:
        if pem := _read_key_file(path):
            signing_key = load_pem_private_key(normalize(pem), None)
        path = settings.public_key_file
        if pem := _read_key_file(path):
            is_certificate = b"-----BEGIN CERTIFICATE-----" in normalize(pem)
            verification_key = load_leaf(pem).public_key() if is_certificate else load_pem_public_key(normalize(pem))
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise StartFailed(f"auth: cannot use {path}, a key of --auth-token: {error}") from None
    if signing_key is None and verification_key is None:
        raise StartFailed("auth: missing key data")
    if not isinstance(signing_key, private_kind | None) or not isinstance(verification_key, public_kind | None):
        raise StartFailed(f"auth: the keys of --auth-token are not valid for {method}")
    if signing_key is not None:
        if verification_key is not None and verification_key != signing_key.public_key():
            raise StartFailed("auth: public and private keys don't match")
        verification_key = signing_key.public_key()
    bits = _CURVE_BITS.get(method)
    if bits is not None and verification_key.curve.key_size != bits:
        raise StartFailed(f"auth: the keys of --auth-token are not valid for {method}")
    return signing_key, verification_key


def _read_key_file(path: str) -> bytes:
    try:
        return Path(path).read_bytes() if path else b""
    except OSError as error:
        raise StartFailed(f"auth: invalid auth options: cannot read {path}: {error.strerror}") from None


@dataclass(eq=False, repr=False)
class JwtTokens:
    """The JWT implementation of Tokens. `unix_s` is the clock for expiry.

    A named keyspace's tokens claim its `keyspace`, and have another claim for the user, so that the default keyspace
    and earlier releases reject them.
    """

    settings: AuthTokens
    keys: JwtKeys
    calls: KeyspaceCalls
    _: KW_ONLY
    call_later: CallLater
    run_in_thread: RunInThread
    unix_s: Callable[[], float]
    keyspace: str = ""

    def __post_init__(self) -> None:
        self._claims = {"keyspace": self.keyspace} if self.keyspace else {}
        self._user_claim = "keyspace_user" if self.keyspace else "username"
        self._cache: dict[str, bytes] = {}
        self.epoch = 0

    def cached_user(self, token: str) -> bytes | None:
        return self._cache.get(token)

    def resolve(self, token: str, on_done: UserCallback, _is_release: bool = False) -> None:
        """See Tokens. The reason why a token is invalid is not disclosed."""
        try:
            claims = jwt.decode(token, self.keys.verification_key, options=_UNVERIFIED_CLAIMS)
            name, revision = claims[self._user_claim], claims["revision"]
            if self._claims and claims["keyspace"] != self._claims["keyspace"]:
                raise ValueError("the token is for another keyspace")
            remaining_s = claims.get("exp", math.inf) - self.unix_s()
            if type(name) is not str or type(revision) not in (int, float) or not 0 <= revision < 1 << 64:
                raise ValueError("invalid claim type")
            if len(name.encode()) > MAX_NAME_BYTES:
                raise ValueError("invalid user name")
            user = pack_user(name, int(revision), AuthMethod.CLAIM)
        except Exception:  # untrusted input makes the library raise more than its own error types
            on_done(errors.INVALID_AUTH_TOKEN)
            return
        if len(self._cache) < MAX_CACHED:
            self._cache[token] = user
            self.call_later(max(0.0, min(remaining_s, RECHECK_S)), partial(self._evict, token))
        on_done(user)

    def _evict(self, token: str) -> None:
        self._cache.pop(token, None)
        self.epoch += 1

    def issue(self, name: str, _hashed: bytes, revision: int, on_done: Callable[[bytes | Status], None]) -> None:
        """See Tokens. Any auth change after `revision` makes the token stale."""
        signing_key = self.keys.signing_key
        if signing_key is None:
            on_done(VERIFY_ONLY)
            return
        claims = {self._user_claim: name, "revision": revision, "exp": int(self.unix_s() + self.settings.ttl_s)}
        self.run_in_thread(
            lambda: jwt.encode({**claims, **self._claims}, signing_key),
            lambda token: respond_with_token(token, self.calls, on_done),
        )
