"""The transport interfaces that `Upstream` implements, as do its caching and leasing wrappers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from kvorum.base.wire.grpc.calls import CallHandler, ClientStream, Fields, UnaryDone
from kvorum.base.wire.peer import Session
from kvorum.errors import Code, Status

CLIENT_DENIED: Final = Status(Code.UNAVAILABLE, "kvorum: the call was not sent, because its connection is denied")
"""Not final, since other clients may share that call."""


class ClientFields(Fields):
    """The metadata of a call that a proxy makes for a client. Such a call may wait at several places on its way."""

    session: Session
    authority: str

    def __add__(self, fields: Fields) -> ClientFields:  # type: ignore[override]  # it takes only fields
        return client_fields((*self, *fields), self.session, self.authority) if fields else self


def client_fields(fields: Fields, session: Session, authority: str = "") -> ClientFields:
    marked = ClientFields(fields)
    marked.session, marked.authority = session, authority
    return marked


def is_denied(fields: Fields) -> bool:
    """Whether a call that has waited must not be sent, because its client has been denied meanwhile."""
    if not isinstance(fields, ClientFields):
        return False
    return fields.session.denial is not None or fields.authority in fields.session.denied_authorities


class SentCall(Protocol):
    def abandon(self) -> None:
        """Cancels the call at the member."""


Call = Callable[[str, bytes, UnaryDone, Fields, float | None], SentCall | None]
"""(path, message, done, metadata, timeout_s): see `UnaryTransport.call`."""


class UnaryTransport(Protocol):
    """Unary calls to the cluster; see `Upstream`."""

    def call(
        self,
        path: str,
        message: bytes,
        done: UnaryDone,
        metadata: Fields | None = None,
        timeout_s: float | None = None,
        /,
    ) -> SentCall | None:
        """A unary call; `done` gets (code, text, message), never within this call. None: it cannot be cancelled."""


class Transport(UnaryTransport, Protocol):
    """`UnaryTransport`, and streams; see `Upstream`."""

    def open(
        self, path: str, handler: CallHandler, metadata: Fields | None = None, timeout_s: float | None = None, /
    ) -> ClientStream:
        """A stream to the endpoint in use. When that is lost the handler gets UNAVAILABLE, and opens it again."""
