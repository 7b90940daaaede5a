"""The client's exceptions, and their mapping from gRPC statuses.

One status code covers very different errors, so the message is matched first.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from kvorum import errors
from kvorum.errors import CODE_NAMES, Code, Status

if TYPE_CHECKING:
    from kvorum.client.values import KeyValue


class EtcdError(Exception):
    """The base of all errors. `message` is the server's text, `code` the gRPC status and `endpoint` the member."""

    def __init__(self, message: str, code: int = Code.UNKNOWN, endpoint: str = "", maybe_applied: bool = False) -> None:
        super().__init__(message)
        self.message = message
        self.code = Code(code) if code in CODE_NAMES else code
        self.endpoint = endpoint
        self.maybe_applied = maybe_applied
        """Whether a write may have been applied despite the error: read before retrying it."""

    def __str__(self) -> str:
        endpoint_suffix = f" ({self.endpoint})" if self.endpoint else ""
        applied_suffix = "; the write may have been applied" if self.maybe_applied else ""
        return f"{self.message}{endpoint_suffix}{applied_suffix}"


class Unavailable(EtcdError, ConnectionError):
    """No member is reachable and able to serve."""


class Timeout(EtcdError, TimeoutError):
    """No response arrived in time."""


class AuthError(EtcdError):
    """Authentication or authorization failed."""


class LoginFailed(AuthError):
    """The user name or password is wrong."""


class PermissionDenied(AuthError, PermissionError):
    """The user lacks the permission."""


class Compacted(EtcdError):
    """The requested revision was compacted. `revision` is the oldest available one, or 0 if unknown. `watched` names a
    watch's range."""

    def __init__(
        self,
        message: str = errors.COMPACTED.message,
        code: int = Code.OUT_OF_RANGE,
        endpoint: str = "",
        revision: int = 0,
        watched: str = "",
    ) -> None:
        super().__init__(message, code, endpoint)
        self.revision = revision
        self.watched = watched

    def __str__(self) -> str:
        oldest_suffix = f"; the oldest is {self.revision}" if self.revision else ""
        watch_suffix = f" [watch of {self.watched}]" if self.watched else ""
        return f"{super().__str__()}{oldest_suffix}{watch_suffix}"


class RolledBack(Compacted):
    """The cluster is below a revision that the client has seen, as after a restore from a backup. As after a
    compaction, read the keys again."""

    @classmethod
    def below(cls, seen: int, watched: str = "") -> RolledBack:
        """The error for a client that has seen this revision."""
        return cls(f"the cluster was rolled back: it is below revision {seen}, which it had reached", watched=watched)


class FutureRevision(EtcdError):
    """The cluster has not reached the requested revision."""


class Conflict(EtcdError):
    """A compare-and-swap failed. `current` is the key's current state, or None if it does not exist."""

    def __init__(self, message: str, current: KeyValue | None = None) -> None:
        super().__init__(message, Code.FAILED_PRECONDITION)
        self.current = current


class LeaseNotFound(EtcdError):
    """The lease has expired or was revoked."""


class InvalidRequest(EtcdError, ValueError):
    """The request is invalid."""


class Refused(EtcdError):
    """A precondition failed: something already exists, does not exist or is disabled."""


class NoSpace(EtcdError):
    """The database is full: reads and deletes still work, and an operator must act. etcd also reports this for
    writes that it has applied, so `maybe_applied` is true unless the server is known to be kvorum."""


class Busy(EtcdError):
    """The server is overloaded or a rate limit is exceeded. Nothing was applied."""


class Corrupt(EtcdError):
    """The members' data differ, or a snapshot is corrupt."""


class Closed(EtcdError):
    """The client has been closed."""


class LockError(EtcdError):
    """The base of lock and election errors."""


class LockTimeout(LockError, TimeoutError):
    """The lock was not acquired in time."""


class LockLost(LockError):
    """The lock or leadership was lost: its lease has ended, or its key was deleted."""


class NotLeader(LockError):
    """The caller or member is not the leader."""


_BY_STATUS: Final[Mapping[Status, type[EtcdError]]] = {
    errors.COMPACTED: Compacted,
    errors.FUTURE_REV: FutureRevision,
    errors.LEASE_NOT_FOUND: LeaseNotFound,
    errors.AUTH_FAILED: LoginFailed,
    errors.USER_EMPTY: AuthError,
    errors.AUTH_OLD_REVISION: AuthError,
    errors.INVALID_AUTH_TOKEN: AuthError,
    errors.NO_SPACE: NoSpace,
    errors.REQUEST_TOO_MANY_REQUESTS: Busy,
    errors.LEASE_TTL_TOO_LARGE: InvalidRequest,
    errors.MEMBER_NOT_ENOUGH_STARTED: Refused,
}
_BY_TEXT: Final[Mapping[str, type[EtcdError]]] = {
    **{status.message: kind for status, kind in _BY_STATUS.items()},
    "grpc: the client connection is closing": Closed,
}

_BY_CODE: Final[Mapping[int, type[EtcdError]]] = {
    Code.UNAVAILABLE: Unavailable,
    Code.DEADLINE_EXCEEDED: Timeout,
    Code.UNAUTHENTICATED: AuthError,
    Code.PERMISSION_DENIED: PermissionDenied,
    Code.INVALID_ARGUMENT: InvalidRequest,
    Code.FAILED_PRECONDITION: Refused,
    Code.NOT_FOUND: Refused,
    Code.ALREADY_EXISTS: Refused,
    Code.RESOURCE_EXHAUSTED: Busy,
    Code.DATA_LOSS: Corrupt,
}

_TOO_LARGE: Final = "grpc: received message larger than max"
"""A retry would not help."""

_RESPONSE_DROPPED: Final = "stream terminated by RST_STREAM"
"""A server resets the stream of a response that its client does not read."""

TOKEN_REJECTED: Final = (
    errors.INVALID_AUTH_TOKEN.message,
    errors.AUTH_OLD_REVISION.message,
    errors.USER_EMPTY.message,
    errors.OPERATOR_REQUIRED.message,
)
"""After these errors the client re-authenticates. Nothing was applied."""

NOT_APPLIED: Final = frozenset(
    {
        *errors.NOT_ACTIVE_MESSAGES,
        errors.NO_LEADER.message,
        errors.REQUEST_TOO_MANY_REQUESTS.message,
        errors.NOT_SUPPORTED_FOR_LEARNER.message,
        errors.UNHEALTHY.message,
    }
)
"""Transient errors, which are worth a retry. Nothing was applied."""

_REJECTIONS: Final = frozenset({*NOT_APPLIED, *TOKEN_REJECTED, errors.MEMBER_NOT_ENOUGH_STARTED.message})
"""After these errors nothing was applied, whatever their status codes are."""

_EARLY_FAILURES: Final = (
    "auth: ",
    "bcrypt: ",
    "etcdserver: unknown method",
    "grpc: error unmarshalling request",
    "the password hashing process has exited",
    "cannot start the password hashing process",
    'kvorum: keyspace "',
    errors.KEY_TOO_LONG,
    "kvorum: the route to the keyspace has changed",
    "kvorum: the caller is unknown",
    "the token cannot be checked",
    'the storage usage of tenant "',
)
"""The beginnings of errors that a member returns before it proposes a request, or a proxy before it forwards one."""

_AMBIGUOUS_CODES: Final = (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED, Code.UNKNOWN, Code.INTERNAL)


def is_early_failure(text: str) -> bool:
    """Whether a member failed before it proposed the request, or a proxy before it forwarded it."""
    return text.startswith(_EARLY_FAILURES)


def may_be_applied(code: int, text: str) -> bool:
    """Whether a write that was sent and failed with this status may have been applied."""
    if code in _AMBIGUOUS_CODES:
        return not (text in _REJECTIONS or is_early_failure(text) or text.startswith(errors.MEMBER_WAITING))
    return text == errors.NO_SPACE.message or text.startswith(_RESPONSE_DROPPED)


def needs_failover(code: int, text: str, endpoint_count: int) -> bool:
    """Whether a login or stream that failed with this status is retried at the next endpoint."""
    return code == Code.UNAVAILABLE or (endpoint_count > 1 and text == errors.NOT_SUPPORTED_FOR_LEARNER.message)


def error_from_status(code: int, text: str, endpoint: str = "", maybe_applied: bool = False) -> EtcdError:
    kind = _BY_TEXT.get(text) or _BY_CODE.get(code, EtcdError)
    if kind is Busy and text.startswith(_TOO_LARGE):
        kind = InvalidRequest
    if kind is Compacted:
        return Compacted(text, code, endpoint)
    return kind(text, code, endpoint, maybe_applied)
