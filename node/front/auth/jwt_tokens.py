"""JWT authentication in the front: tokens are signed by any holder of the key and verified locally (A14)."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

import jwt
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey, EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey, RSAPublicKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key, load_pem_public_key
from cryptography.x509 import load_pem_x509_certificate

from kvorum import errors
from kvorum.errors import Code, Status
from kvorum.node.config import AuthTokens
from kvorum.node.front.auth.tokens import Found, answer_with
from kvorum.node.front.dispatch.interfaces import Calls
from kvorum.node.links.requests import MAX_NAME_BYTES, AuthMethod, pack_user
from kvorum.runtime.exit import StartFailed
from kvorum.runtime.side_thread import RunInThread
from kvorum.telemetry.log import Logger
from kvorum.timers import CallLater

VERIFY_ONLY: Final = Status(Code.UNKNOWN, "auth: token signing attempted with verify-only key")

MAX_KNOWN: Final = 10_000
"""Size of the verified token cache; checking a signature takes 50 us."""

RECHECK_S: Final = 3600.0

_NOT_LOOKED_AT: Final[Any] = {f"verify_{claim}": False for claim in ("iat", "aud", "iss", "sub", "jti")}

PrivateKey: TypeAlias = RSAPrivateKey | EllipticCurvePrivateKey | Ed25519PrivateKey
PublicKey: TypeAlias = RSAPublicKey | EllipticCurvePublicKey | Ed25519PublicKey

_KINDS: Final[dict[str, tuple[type[Any], type[Any]]]] = {
    "RS": (RSAPrivateKey, RSAPublicKey),
    "PS": (RSAPrivateKey, RSAPublicKey),
    "ES": (EllipticCurvePrivateKey, EllipticCurvePublicKey),
    "Ed": (Ed25519PrivateKey, Ed25519PublicKey),
}
"""Key types by signing method prefix."""

_CURVE_BITS: Final = {"ES256": 256, "ES384": 384, "ES512": 521}


class JwtKeys:
    """The signing key (None on a verify-only member) and the verification key."""

    def __init__(self, signing: PrivateKey | bytes | None, checking: PublicKey | bytes) -> None:
        self.signing = signing
        self.checking = checking


warnings.simplefilter("ignore", jwt.InsecureKeyLengthWarning)  # `check_keys` logs it once


def check_keys(settings: AuthTokens, log: Logger) -> None:
    """Validates the keys at startup, before the fronts are forked. Raises StartFailed."""
    signing = load_keys(settings).signing
    if signing is not None:
        with warnings.catch_warnings(record=True) as found:
            warnings.simplefilter("always")
            try:
                jwt.encode({}, signing, settings.sign_method)
            except (jwt.PyJWTError, ValueError, TypeError) as error:
                raise StartFailed(f"auth: cannot use the keys of --auth-token: {error}") from None
        for warning in found:
            log.warn("the key of --auth-token is weak", reason=str(warning.message))


def load_keys(settings: AuthTokens) -> JwtKeys:
    """Reads the files that --auth-token names. Raises StartFailed."""
    method = settings.sign_method
    if method.startswith("HS"):
        secret = _read(settings.private_key_file)
        if not secret:
            raise StartFailed("auth: missing key data")
        return JwtKeys(secret, secret)
    signing: Any = None
    checking: Any = None
    private_kind, public_kind = _KINDS[method[:2]]
    path = settings.private_key_file
    try:
        if pem := _read(path):
            signing = load_pem_private_key(pem, None)
        path = settings.public_key_file
        if pem := _read(path):
            is_certificate = b"-----BEGIN CERTIFICATE-----" in pem
            checking = load_pem_x509_certificate(pem).public_key() if is_certificate else load_pem_public_key(pem)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise StartFailed(f"auth: cannot use {path}, a key of --auth-token: {error}") from None
    if signing is None and checking is None:
        raise StartFailed("auth: missing key data")
    if not isinstance(signing, private_kind | None) or not isinstance(checking, public_kind | None):
        raise StartFailed(f"auth: the keys of --auth-token are not valid for {method}")
    if signing is not None:
        if checking is not None and checking != signing.public_key():
            raise StartFailed("auth: public and private keys don't match")
        checking = signing.public_key()
    bits = _CURVE_BITS.get(method)
    if bits is not None and checking.curve.key_size != bits:
        raise StartFailed(f"auth: the keys of --auth-token are not valid for {method}")
    return JwtKeys(signing, checking)


def _read(path: str) -> bytes:
    try:
        return Path(path).read_bytes() if path else b""
    except OSError as error:
        raise StartFailed(f"auth: invalid auth options: cannot read {path}: {error.strerror}") from None


class JwtTokens:
    """The JWT implementation of Tokens. `unix_s` is the clock for expiry.

    A named keyspace's tokens claim its `keyspace`, and have another claim for the user, so that the default keyspace
    and earlier releases reject them.
    """

    def __init__(
        self,
        settings: AuthTokens,
        keys: JwtKeys,
        calls: Calls,
        *,
        call_later: CallLater,
        run_in_thread: RunInThread,
        unix_s: Callable[[], float],
        keyspace: str = "",
    ) -> None:
        self._claims = {"keyspace": keyspace} if keyspace else {}
        self._user_claim = "keyspace_user" if keyspace else "username"
        self._settings = settings
        self._keys = keys
        self._calls = calls
        self._call_later = call_later
        self._run_in_thread = run_in_thread
        self._unix_s = unix_s
        self._known: dict[str, bytes] = {}
        self.epoch = 0

    def find(self, text: str) -> bytes | None:
        """See Tokens."""
        return self._known.get(text)

    def ask(self, text: str, done: Found) -> None:
        """See Tokens. The reason why a token is invalid is not disclosed."""
        try:
            claims = jwt.decode(
                text, self._keys.checking, algorithms=[self._settings.sign_method], options=_NOT_LOOKED_AT
            )
            name, revision = claims[self._user_claim], claims["revision"]
            if self._claims and claims["keyspace"] != self._claims["keyspace"]:
                raise ValueError("the token is for another keyspace")
            left_s = claims.get("exp", math.inf) - self._unix_s()
            if type(name) is not str or type(revision) not in (int, float) or not 0 <= revision < 1 << 64:
                raise ValueError("invalid claim type")
            if len(name.encode()) > MAX_NAME_BYTES:
                raise ValueError("invalid user name")
            who = pack_user(name, int(revision), AuthMethod.CLAIM)
        except Exception:  # untrusted input makes the library raise more than its own error types
            done(errors.INVALID_AUTH_TOKEN)
            return
        if len(self._known) < MAX_KNOWN:
            self._known[text] = who
            self._call_later(max(0.0, min(left_s, RECHECK_S)), partial(self._forget, text))
        done(who)

    def _forget(self, text: str) -> None:
        self._known.pop(text, None)
        self.epoch += 1

    def issue(self, name: str, _hashed: bytes, revision: int, done: Callable[[bytes | Status], None]) -> None:
        """See Tokens. Any auth change after `revision` makes the token stale."""
        signing = self._keys.signing
        if signing is None:
            done(VERIFY_ONLY)
            return
        claims = {self._user_claim: name, "revision": revision, "exp": int(self._unix_s() + self._settings.ttl_s)}
        self._run_in_thread(
            lambda: jwt.encode({**claims, **self._claims}, signing, self._settings.sign_method),
            lambda text: answer_with(text, self._calls, done),
        )
