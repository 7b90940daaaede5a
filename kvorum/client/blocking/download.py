"""Reads a long response stream on a blocking socket of its own, for a tool that would otherwise not import asyncio."""

from __future__ import annotations

import time
from collections.abc import Generator, Iterator
from contextlib import closing
from typing import TYPE_CHECKING, Final, TypeVar

from google.protobuf.message import Message

from kvorum.base.wire.grpc.calls import ClientStream
from kvorum.base.wire.grpc.codec import DEADLINE_TEXT, Metadata
from kvorum.client.blocking.connection import UNRESPONSIVE_AFTER_S, BlockingConnection, connect
from kvorum.client.exceptions import error_from_status
from kvorum.client.interfaces import Deadline
from kvorum.client.interrupts import reraise_from_signal
from kvorum.client.retry import Action, classify
from kvorum.errors import Code

if TYPE_CHECKING:
    from kvorum.client.api import StreamingMethod
    from kvorum.client.blocking.client import Client

Q = TypeVar("Q", bound=Message)
R = TypeVar("R", bound=Message)

TICK_S: Final = 1.0
"""The interval at which an idle connection's keepalive timers are checked."""


class _Inbox:
    """The stream's handler. It holds the messages of one read from the socket."""

    def __init__(self) -> None:
        self.messages: list[bytes] = []
        self.status: tuple[int, str] | None = None

    def on_message(self, message: bytes) -> None:
        self.messages.append(message)

    def on_end(self, code: int, text: str, trailers: Metadata) -> None:
        self.status = code, text

    def on_writable(self) -> None:
        """Does nothing, because the only request is sent first."""


def download(
    client: Client, method: StreamingMethod[Q, R], request: Q, timeout_s: float | None
) -> Generator[R, None, None]:
    """As `Client.replies`, for a client that has logged in. Raises EtcdError.

    The event loop takes over what only it can do: routing to a keyspace, waiting for a server, and logging in again.
    """
    deadline, settings = Deadline(timeout_s), client._settings
    connection = None if settings.keyspace is not None else _connect(client, timeout_s)
    if connection is not None:
        inbox, has_yielded = _Inbox(), False
        deadline_at = None if (remaining_s := deadline.remaining_s) is None else time.monotonic() + remaining_s
        stream = ClientStream(method.path, settings.credentials.fields_for(method.path, request), deadline_at, inbox)
        stream.send(request.SerializeToString())
        stream.half_close()
        with closing(connection):
            if not connection.connection.start(stream, time.monotonic()):
                inbox.status = Code.UNAVAILABLE, "the server accepts no new calls"
            for message in _receive(connection, inbox, deadline):
                has_yielded = True
                yield method.reply.FromString(message)
        assert inbox.status is not None
        code, text = inbox.status
        if not code:
            return
        needs_login = classify(method.path, code, text, sent=True) is Action.RELOGIN
        if has_yielded or not (needs_login or connection.was_unprocessed):
            raise error_from_status(code, text, connection.endpoint.address)
    yield from client.replies(method, request, timeout=deadline.remaining_s)


def _connect(client: Client, timeout_s: float | None) -> BlockingConnection | None:
    settings = client._settings
    timeout_s = UNRESPONSIVE_AFTER_S if timeout_s is None else min(timeout_s, UNRESPONSIVE_AFTER_S)
    try:
        return connect(client._pool.current, settings.context, settings.server_name, settings.limits, timeout_s)
    except OSError as error:  # the event loop tries again, and reports the cause
        reraise_from_signal(error)
        return None


def _receive(connection: BlockingConnection, inbox: _Inbox, deadline: Deadline) -> Iterator[bytes]:
    """Yields messages until the inbox has a status."""
    while inbox.status is None:
        remaining_s = deadline.remaining_s
        if remaining_s == 0:
            inbox.status = Code.DEADLINE_EXCEEDED, DEADLINE_TEXT
            return
        try:
            connection.set_timeout(min(TICK_S, remaining_s or TICK_S))
            connection.flush()
            connection.dispatch(connection.read())
        except TimeoutError as error:
            reraise_from_signal(error)
            connection.connection.tick(time.monotonic())
        except OSError as error:
            reraise_from_signal(error)
            connection.connection.on_connection_lost(str(error))
        messages, inbox.messages = inbox.messages, []
        yield from messages
