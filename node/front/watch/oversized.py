"""Delivers an oversized revision to a watch: reads its events from apply, as fast as the client reads them."""

from __future__ import annotations

from collections.abc import Callable

from kvorum.base.protocol.watch_replies import PiecewiseReply
from kvorum.base.wire.admission.accounts import Account
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.routes import ReplyStream
from kvorum.errors import Status
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.watch.groups import ClientWatch, WatchSpec
from kvorum.node.links.requests import DEFERRABLE, INTERNAL_USER, REVISION_EVENTS, Op


class RevisionTransfer(ServerCall):
    """The read for one watch, whose stream is paused meanwhile.

    `header` is that of the response, and `fragment_bytes` the size of its fragments, or 0. `on_done` gets an error, or
    whether there were events.
    """

    def __init__(
        self,
        wire: ReplyStream,
        watch: ClientWatch,
        header: bytes,
        fragment_bytes: int,
        on_done: Callable[[Status | bool], None],
    ) -> None:
        self._wire = wire
        self._watch = watch
        self._header = header
        self._fragment_bytes = fragment_bytes
        self._on_done: Callable[[Status | bool], None] | None = on_done
        self._on_cancel: Callable[[], None] | None = None
        self._size_bytes = 0
        self._reply: PiecewiseReply | None = None
        self.has_begun = False

    @property
    def account(self) -> Account:
        return self._wire.account

    def start(self, calls: KeyspaceCalls, revision: int, spec: WatchSpec) -> None:
        """The watch was authorized when it was created."""
        key, range_end, flags = spec
        body = REVISION_EVENTS.pack(revision, flags, len(key)) + key + range_end
        calls.read(self, Op.REVISION_EVENTS, body, DEFERRABLE, INTERNAL_USER)

    def cancel(self) -> None:
        """The stream has closed."""
        on_cancel, self._on_cancel, self._on_done = self._on_cancel, None, None
        if on_cancel is not None:
            on_cancel()

    @property
    def _is_wanted(self) -> bool:
        return self._on_done is not None and self._watch.registration is not None

    def on_abandon(self, on_cancel: Callable[[], None]) -> None:
        if self._on_done is None:
            on_cancel()
        else:
            self._on_cancel = on_cancel

    def reply(self, message: bytes) -> None:
        events = _without_header(memoryview(message))
        if events and self._is_wanted:
            self._wire.send_framed(b"".join(self._new_reply(len(events)).frame(events, True)), 1)
        self._finish(bool(events))

    def begin_reply(self, size_bytes: int) -> bool:
        self._size_bytes = size_bytes
        if not self._is_wanted:  # no event may follow the response to a cancellation
            on_cancel = self._on_cancel
            self._finish(False)
            if on_cancel is not None:
                on_cancel()
            return True
        self.has_begun = self._wire.begin_pieces()
        return self.has_begun

    def reply_piece(self, piece: memoryview, is_last: bool) -> None:
        if self._on_done is None:
            return
        if self._reply is None:
            events = _without_header(piece)
            self._reply, piece = self._new_reply(self._size_bytes - len(piece) + len(events)), events
        framed = self._reply.frame(piece, is_last)
        for number, data in enumerate(framed, 1):
            self._wire.send_piece(data, is_last and number == len(framed))
        if is_last:
            self._finish(True)

    def when_writable(self, callback: Callable[[], None]) -> None:
        if self._on_done is not None:
            self._wire.when_writable(callback)

    def fail(self, code: int, text: str) -> None:
        self._finish(Status(code, text))

    def _new_reply(self, events_bytes: int) -> PiecewiseReply:
        return PiecewiseReply(self._header + self._watch.id_field, events_bytes, self._fragment_bytes)

    def _finish(self, result: Status | bool) -> None:
        on_done, self._on_done, self._on_cancel = self._on_done, None, None
        if on_done is not None:
            on_done(result)


def _without_header(response: memoryview) -> memoryview:
    return response[2 + response[1] :]  # the header's length takes one byte
