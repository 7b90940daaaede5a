"""Sends v2 requests to apply on behalf of a caller, and checks the caller's password when apply requests that."""

from __future__ import annotations

import binascii
import os
from collections.abc import Callable
from functools import lru_cache, partial
from hashlib import blake2b
from typing import Final

from kvorum import errors
from kvorum.base.wire.admission.accounts import (
    CALL_BYTES,
    COUNTED_REQUEST_BYTES,
    REJECT,
    REQUEST_COPIES,
    REQUESTS,
    Charge,
)
from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.exchange import Exchange, field_value
from kvorum.base.wire.routes import RequestContext
from kvorum.errors import Code, Status
from kvorum.node.front.auth.passwords import PasswordQueue
from kvorum.node.front.auth.tokens import read_with_retry
from kvorum.node.front.member import PROXY_HEADER, Member
from kvorum.node.front.v2.credentials import GUEST, Credentials
from kvorum.node.front.v2.guard import Guard
from kvorum.node.links import v2
from kvorum.node.links.requests import ACCESS, DEFERRABLE, LINEARIZABLE, MAX_NAME_BYTES, REJECTIONS, Op
from kvorum.node.links.v2 import REPLY, Action, KeysError, Request, pack_request

MAX_VERIFIED: Final = 10_000


_FIRST_READ: Final = int(Action.GET)
_V2_WRITE: Final = int(Op.V2_WRITE)
_V2_READ: Final = int(Op.V2_READ)
_OVERWRITES: Final = (Action.SET, Action.CREATE, Action.UPDATE, Action.COMPARE_AND_SWAP)


ResponseCallback = Callable[[int, int, int, bytes], None]
"""Takes the fields of a REPLY, and its body."""


def error_response(error: KeysError) -> tuple[int, int, int, bytes]:
    return error.status, 0, 0, error.body(0)


class V2Calls:
    """Basic authentication comes with every request, and bcrypt takes 50 ms. So the front remembers which hash a
    password has matched, and apply checks that this is still the user's."""

    def __init__(
        self,
        member: Member,
        passwords: PasswordQueue,
        pool: MemoryPool,
        request_context: RequestContext | None = None,
        *,
        allows_no_auth: bool = False,
    ) -> None:
        self._guard = Guard(member, passwords, allows_no_auth=allows_no_auth)
        self._account = pool.account
        self._request_context = request_context or RequestContext()
        self.member = member
        self.passwords = passwords
        self._verified: dict[bytes, bytes] = {}
        self._secret = os.urandom(16)

    def credentials(self, exchange: Exchange) -> Credentials:
        """The credentials of an HTTP request. A malformed header names a user that cannot exist."""
        common_name = exchange.peer.common_name if self.member.client_cert_auth else None
        is_proxy = bool(common_name) and field_value(exchange.headers, PROXY_HEADER) is not None
        for name, value in exchange.headers:
            if name == b"authorization" and value:
                key = blake2b(value, key=self._secret, digest_size=16).digest()
                user, password = _parse_basic_auth(value)
                caller = v2.PASSWORD + self._verified.get(key, v2.NO_PROOF) + user
                return Credentials(caller, key, password, user, None if is_proxy else common_name)
        if not common_name:
            return GUEST
        credentials = _certificate_credentials(common_name)
        return Credentials(v2.GUEST, proxy=credentials.caller) if is_proxy else credentials

    def send(
        self, request: Request, credentials: Credentials, on_done: ResponseCallback, *, quorum: bool = False
    ) -> None:
        """Calls `on_done` once. A failure of the cluster arrives as error 300."""
        body = pack_request(request, credentials.caller)
        call = _Call(self, request, credentials, on_done, quorum)
        if not self._account.fits(REJECT, is_large=len(body) > COUNTED_REQUEST_BYTES):
            call.fail(*reject(Reason.CALL_MEMORY))
            return
        call.charge = Charge(self._account, REQUESTS, max(CALL_BYTES, REQUEST_COPIES * len(body)))
        self._guard.admit(request, credentials, call, partial(self._dispatch, call, request, body, quorum))

    def _dispatch(self, call: _Call, request: Request, body: bytes, quorum: bool) -> None:
        # HTTP/1.1 clients have a connection per request, so others probably arrive in the same loop iteration.
        self._request_context.has_more = True
        if self.member.calls.rejection and request.action in v2.KEY_WRITES and not request.flags & v2.ANY_STATE:
            # This member may not have applied a promotion yet.
            read_with_retry(self.member.calls, Op.ACCESS, b"", LINEARIZABLE, call.on_access)
        elif request.action < _FIRST_READ:
            self.member.calls.propose(call, _V2_WRITE, body)
        else:
            flags = (LINEARIZABLE if quorum else 0) | (DEFERRABLE if request.action == _FIRST_READ else 0)
            self.member.calls.read(call, _V2_READ, body, flags)
        self._request_context.has_more = False

    def verified_user(self, credentials: Credentials) -> bytes:
        """Empty unless the certificate or a checked password proves the name."""
        if credentials.key:
            return credentials.user if credentials.key in self._verified else b""
        return credentials.caller.removeprefix(v2.CERTIFICATE)

    def without_password(self, credentials: Credentials) -> Credentials:
        """Credentials that outlast a change of the password, if that was checked. A watch continues with them."""
        user = self.verified_user(credentials)
        return Credentials(v2.CERTIFICATE + user) if user else credentials

    def cache_verified(self, credentials: Credentials, password_hash: bytes) -> Credentials:
        if len(self._verified) >= MAX_VERIFIED:
            del self._verified[next(iter(self._verified))]
        proof = self._verified[credentials.key] = v2.password_proof(password_hash)
        return credentials._replace(caller=v2.PASSWORD + proof + credentials.caller[1 + len(proof) :])


class _Call(ServerCall):
    __slots__ = ("_calls", "_credentials", "_is_overwrite", "_on_done", "_quorum", "_request", "charge")

    charge: Charge
    """Even a small call needs it: it outlives its client, and the queue of writes has no other limit."""

    def __init__(
        self, calls: V2Calls, request: Request, credentials: Credentials, on_done: ResponseCallback, quorum: bool
    ) -> None:
        self._calls = calls
        self._request = request
        self._credentials = credentials
        self._on_done = on_done
        self._quorum = quorum
        self._is_overwrite = False

    def on_access(self, access: bytes | Status) -> None:
        status = access if isinstance(access, Status) else REJECTIONS.get(ACCESS.unpack_from(access)[1])
        if status is None:
            self._propose(Op.V2_WRITE)
        else:
            self.fail(*status)

    def _propose(self, op: Op) -> None:
        self._calls.member.calls.propose(self, op, pack_request(self._request, self._credentials.caller))

    def reply(self, message: bytes) -> None:
        status, index, raft_index = REPLY.unpack_from(message)
        body = message[REPLY.size :]
        if status != v2.CHECK_PASSWORD:
            self._on_done(status, index, raft_index, body)
        else:
            password, user = v2.as_text(self._credentials.password), self._credentials.user
            self._calls.passwords.verify(password, body, partial(self._on_checked, body), user)

    def fail(self, code: int, text: str) -> None:
        if (code, text) == errors.NO_SPACE and not self._is_overwrite and self._request.action in _OVERWRITES:
            # Only now, so that a log without NOSPACE stays readable for earlier releases.
            self._is_overwrite = True
            self._propose(Op.V2_OVERWRITE)
            return
        if self._is_overwrite and code == Code.FAILED_PRECONDITION:  # a member lacks the capability
            text = f"{errors.NO_SPACE.message}; {text}"
        self._on_done(*error_response(KeysError(v2.INTERNAL, text)))

    def _on_checked(self, password_hash: bytes, result: bool | Status) -> None:
        if isinstance(result, Status):
            self.fail(*result)
        elif result:
            credentials = self._calls.cache_verified(self._credentials, password_hash)
            self._calls.send(self._request, credentials, self._on_done, quorum=self._quorum)
        elif self._request.action in (Action.RAISE_INDEX, Action.CHANGE_AUTH, Action.GET_AUTH, Action.IS_ROOT):
            self._on_done(401, 0, 0, v2.HttpError(401, v2.NO_CREDENTIALS).body)
        else:
            self._on_done(*error_response(KeysError(v2.UNAUTHORIZED, v2.NO_CREDENTIALS)))


@lru_cache(256)
def _certificate_credentials(common_name: str) -> Credentials:
    user = common_name.encode()
    return Credentials(v2.CERTIFICATE + user, common_name=common_name) if len(user) <= MAX_NAME_BYTES else GUEST


def _parse_basic_auth(header: bytes) -> tuple[bytes, bytes]:
    scheme, _, encoded = header.partition(b" ")
    try:
        user, colon, password = binascii.a2b_base64(encoded, strict_mode=True).partition(b":")
    except binascii.Error:
        return b"", b""
    return (user, password) if colon and scheme.lower() == b"basic" and len(user) <= MAX_NAME_BYTES else (b"", b"")
