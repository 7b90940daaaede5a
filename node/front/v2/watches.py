"""The waiting v2 watches of one front. Apply sends each event once, and they are matched here.

A watch has no queue. One that cannot take an event leaves the table, and later resumes from apply's event window.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from sortedcontainers import SortedDict

from kvorum.base.wire.exchange import Request
from kvorum.errors import Status
from kvorum.node.front.v2.calls import V2Calls, error_response
from kvorum.node.front.v2.credentials import Credentials
from kvorum.node.front.v2.responder import Responder
from kvorum.node.links import v2
from kvorum.node.links.v2 import EVENT, OF_DIRECTORY, REMOVAL, KeysError
from kvorum.server.bodies import PIECE_BYTES

MAX_WATCHES: Final = 50_000
"""Per front process. Each needs a connection or an HTTP/2 stream, and about 1 KiB here."""


@dataclass(slots=True)
class _WatchedPath:
    """A watched path. Only if it exists do its watches get the removal of a directory above it."""

    exists: bool = False
    watches: dict[_Watch, None] = field(default_factory=dict)


class Watches:
    def __init__(self, calls: V2Calls, responder: Responder) -> None:
        self.calls = calls
        self.responder = responder
        self.count = 0
        self.requests = 0
        self._paths = SortedDict()

    def open(self, http: Request, request: v2.Request, credentials: Credentials, *, stream: bool) -> None:
        self.requests += 1
        if self.count >= MAX_WATCHES:
            error = KeysError(v2.INTERNAL, f"too many waiting watches: the limit is {MAX_WATCHES} per front process")
            self.responder.send_keys_response(http, *error_response(error))
        else:
            _Watch(self, http, request, stream).start(credentials)

    def add(self, watch: _Watch, *, exists: bool) -> None:
        watched = self._paths.get(watch.path)
        if watched is None:
            watched = self._paths[watch.path] = _WatchedPath()
        watched.exists = exists
        watched.watches[watch] = None

    def discard(self, watch: _Watch) -> None:
        if (watched := self._paths.get(watch.path)) is not None:
            watched.watches.pop(watch, None)
            if not watched.watches:
                del self._paths[watch.path]

    def resume_all(self) -> None:
        """Has apply check every waiting watch again: it sends missed events, or ends a watch that it rejects."""
        for watch in [watch for watched in self._paths.values() for watch in watched.watches]:
            watch.resume()

    def on_event(self, event: bytes) -> None:
        if not self._paths:
            return
        if not event:
            self.resume_all()
            return
        index, flags, path, json = _unpack_event(event)
        matched: list[_Watch] = []
        ancestor = path
        while True:
            if (watched := self._paths.get(ancestor)) is not None:
                watched.exists = ancestor != path or not flags & REMOVAL
                if ancestor == path:
                    matched += watched.watches
                elif v2.watch_matches(ancestor, path, recursive=True):
                    matched += [watch for watch in watched.watches if watch.recursive]
            if not ancestor:
                break
            ancestor = ancestor.rpartition(b"/")[0]
        if flags == REMOVAL | OF_DIRECTORY:
            for descendant in self._paths.irange(path + b"/", path + b"0", inclusive=(True, False)):
                if self._paths[descendant].exists:
                    self._paths[descendant].exists = False
                    matched += self._paths[descendant].watches
        for watch in matched:
            watch.on_event(index, json)


class _Watch:
    __slots__ = (
        "_credentials",
        "_http",
        "_is_started",
        "_next_index",
        "_request",
        "_stream",
        "_table",
        "path",
        "recursive",
    )

    def __init__(self, table: Watches, http: Request, request: v2.Request, stream: bool) -> None:
        self._table = table
        self._http = http
        self._request = request
        self._stream = stream
        self._next_index = request.number
        self._is_started = False
        self.path = request.path
        self.recursive = request.flags & v2.RECURSIVE

    def start(self, credentials: Credentials) -> None:
        self._credentials = credentials
        self._table.count += 1
        self._table.calls.member.streams[self] = None
        self._http.exchange.on_disconnect = self._unregister
        self._table.calls.send(self._request, credentials, self._on_reply)

    def resume(self) -> None:
        """Continues from the window, as soon as the client has read the earlier events."""
        self._table.discard(self)
        exchange = self._http.exchange
        if exchange.writable:
            exchange.on_writable = None
            self._table.calls.send(self._request._replace(number=self._next_index), self._credentials, self._on_reply)
        elif not exchange.ended:
            exchange.on_writable = self.resume

    def _on_reply(self, status: int, index: int, raft_index: int, body: bytes) -> None:
        exchange, responder = self._http.exchange, self._table.responder
        if exchange.ended:
            return
        if status not in (v2.WAITING, v2.FROM_HISTORY):
            self._unregister()
            if self._is_started:  # the client repeats its request, and then gets the error
                exchange.finish()
            else:
                responder.send_keys_response(self._http, status, index, raft_index, body)
            return
        if not self._is_started:
            self._is_started = True
            self._credentials = self._table.calls.without_password(self._credentials)
            exchange.start(200, responder.key_headers(self._http, 200, index, raft_index))
        if status == v2.WAITING:
            self._next_index = max(self._next_index, index + 1)
            self._table.add(self, exists=bool(body[0]))
        else:
            event_index, _, _, json = _unpack_event(body)
            self._send_unregistered(event_index, json)

    def on_event(self, index: int, json: bytes) -> None:
        if index < self._next_index:
            return
        exchange = self._http.exchange
        if self._stream and len(json) <= PIECE_BYTES and exchange.writable:
            self._next_index = index + 1
            exchange.write(json)
        else:
            self._table.discard(self)
            self._send_unregistered(index, json)

    def _send_unregistered(self, index: int, json: bytes) -> None:
        self._next_index = index + 1
        self._table.responder.bodies.write(self._http.exchange, json, self.resume if self._stream else self._finish)

    def stop(self, _status: Status) -> None:
        """Clients repeat a watch after an empty body."""
        if self._http.exchange.on_writable is not None:  # it may have only part of an event
            self._http.exchange.abort()
        elif self._is_started:
            self._finish()

    def _finish(self) -> None:
        self._unregister()
        self._http.exchange.finish()

    def _unregister(self) -> None:
        streams = self._table.calls.member.streams
        if self in streams:
            del streams[self]
            self._table.count -= 1
            self._table.discard(self)


def _unpack_event(event: bytes) -> tuple[int, int, bytes, bytes]:
    index, flags, path_bytes = EVENT.unpack_from(event)
    return index, flags, event[EVENT.size : EVENT.size + path_bytes], event[EVENT.size + path_bytes :]
