"""Serves watch responses that are too large for the proxy to hold, such as the deletion of a million keys.

A shared upstream stream must not wait for any client, so it only skims such a response for its revisions. Each
watch that needs the response then *relays* it through an upstream stream of its own, at its client's pace.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from google.protobuf.message import DecodeError

from kvorum.base.protocol.fields import MIN_PADDING_BYTES, FieldSplitter, padded, padding
from kvorum.base.protocol.methods import WATCH
from kvorum.base.protocol.watch_replies import PiecewiseReply
from kvorum.base.runtime.memory import MIB, shares
from kvorum.base.timers import Timer
from kvorum.base.wire.admission.accounts import INPUT, WAIT, Charge
from kvorum.base.wire.admission.waiters import MAX_POLL_S
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import ClientCall, ClientStream, PieceConsumer, PieceReceiver
from kvorum.errors import Code
from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.relay_pb2 import EncodedEvents, WatchExtension
from kvorum.pb.rpc_pb2 import WatchResponse
from kvorum.proxy.forward.pieces import WINDOW_BYTES, pause_until
from kvorum.proxy.watch.batch import FRAGMENT_BYTES, batch_of
from kvorum.proxy.watch.spec import create_message
from kvorum.proxy.watch.states import Authorization
from kvorum.server.watch.options import FRAGMENT

if TYPE_CHECKING:
    from kvorum.proxy.watch.cohort import Cohort
    from kvorum.proxy.watch.stream import WatchStream

MIN_OVERSIZED_BYTES: Final = 4 * MIB
"""A batch of past events, with its last revision, is rarely larger."""

RETRY_S: Final = 0.5

RENEW_PIN_S: Final = 1.0
"""How often the member learns that a relay still waits. It retains the revision for at least 3 s after that."""

IDLE_S: Final = 0.005
"""A relay that has waited this long for its client gives its slot to the next."""


def is_oversized(size_bytes: int) -> bool:
    """A response that is shared exists in about four copies."""
    return size_bytes > max(MIN_OVERSIZED_BYTES, shares.events // 4)


def _parse(fields: bytes) -> EncodedEvents:
    try:
        return EncodedEvents.FromString(fields)
    except DecodeError as error:
        raise codec.MessageError(Code.INTERNAL, f"malformed response: {error}") from None


class Skimmer:
    """Calls `on_done` with the watch ID and the first and last revisions of a response, whose pieces it discards."""

    def __init__(self, on_done: Callable[[int, int, int], None]) -> None:
        self._on_done = on_done
        self._splitter = FieldSplitter()
        self._watch_id = self._first = self._last = 0

    def __call__(self, piece: bytes, is_last: bool) -> None:
        part = _parse(self._splitter.split(piece, is_last))
        self._watch_id = part.watch_id or self._watch_id
        if part.events:
            self._first = self._first or Event.FromString(part.events[0]).kv.mod_revision
            self._last = Event.FromString(part.events[-1]).kv.mod_revision
        if is_last:
            self._on_done(self._watch_id, self._first, self._last)


class Relay(PieceReceiver):
    """Sends one watch of a parked cohort its next response. `on_done` gets the revision that the watch needs after
    that, which is the cohort's if nothing was sent: the group then finds out why."""

    def __init__(self, stream: WatchStream, cohort: Cohort, id_field: bytes, on_done: Callable[[int], None]) -> None:
        self._stream = stream
        self._cohort, self._hub, self._spec = cohort, cohort.group.hub, cohort.spec
        self.id_field = id_field
        self._next = cohort.next_revision
        self._on_done: Callable[[int], None] | None = on_done
        self._upstream: ClientStream | None = None
        self._splitter = FieldSplitter()
        self._reply: PiecewiseReply | None = None
        self._fields = b""
        """Those before the first event."""
        self._missing_bytes = 0
        self._charge: Charge | None = None
        """For its window, once it has yielded its slot. The pool resets a client that stalls while memory is short."""
        self._timer: Timer | None = None

    @property
    def has_begun(self) -> bool:
        return self._reply is not None

    def start(self) -> None:
        self._renew_pin()
        self._hub.pools.relays.acquire(self._open)

    def _renew_pin(self) -> None:
        """The member cannot see the watches that wait for a slot, and a compaction must not cancel them."""
        if self._on_done is not None and not self.has_begun:
            if (shared := self._cohort.group.upstream) is not None:
                self._hub.sessions[shared.key].renew_pin(self._next)
            self._hub.call_later(RENEW_PIN_S, self._renew_pin)

    def close(self) -> None:
        """`on_done` is not called any more."""
        if self._on_done is not None:
            self._on_done = None
            if self._timer is not None:
                self._timer.cancel()
            self._cancel_upstream()
            self._charge = None
            self._hub.pools.relays.release(self._open)

    def _open(self) -> None:
        self._upstream = self._hub.upstream.open(WATCH, self, self._stream.metadata)
        group, extension = self._cohort.group, WatchExtension()
        if self._cohort.authorization is Authorization.VALID:
            extension.grant = group.watch_grant_for(self._stream)
        self._upstream.send_framed(codec.frame(create_message(self._spec, 1, self._next, extension, is_resumed=True)))

    def _cancel_upstream(self) -> None:
        upstream, self._upstream = self._upstream, None
        if upstream is not None:
            upstream.cancel()

    def _when_writable(self, resume: Callable[[], None]) -> None:
        def on_writable() -> None:
            if self._timer is not None and self._on_done is not None:
                self._timer.cancel()
                self._timer = None
                self._hub.pools.relays.active.add(self._open)
            resume()

        self._stream.wire.when_writable(on_writable)

    def _yield_slot(self, call: ClientCall) -> None:
        account = self._stream.wire.account
        if self._charge is not None or account.fits(WAIT):
            held_bytes = 0 if call.reader is None else call.reader.held_bytes
            self._charge = Charge(account, INPUT, max(WINDOW_BYTES, held_bytes + call.recv_window))
            self._hub.pools.relays.release(self._open)
        else:
            self._timer = self._hub.call_later(MAX_POLL_S, partial(self._yield_slot, call))

    def _finish(self) -> None:
        on_done = self._on_done
        self.close()
        if on_done is not None:
            on_done(self._next)

    # Transport callbacks.

    def on_writable(self) -> None:
        """The only request was already sent."""

    def on_message(self, message: bytes) -> None:
        reply = WatchResponse.FromString(message)
        if reply.events:  # this member has batched the revisions differently
            self._on_piece(None, len(message), message, True)
        elif reply.canceled or not reply.created:
            self.on_end(Code.UNAVAILABLE, reply.cancel_reason, codec.NO_METADATA)

    def on_end(self, code: int, text: str, trailers: codec.Metadata) -> None:
        if self._upstream is None:
            return
        self._cancel_upstream()
        if self.has_begun:
            self._stream.end(Code.UNAVAILABLE, text)
        else:
            self._timer = self._hub.call_later(RETRY_S, self._finish)

    def receive_pieces(self, call: ClientCall, size_bytes: int) -> PieceConsumer:
        return lambda piece, is_last: self._on_piece(call, size_bytes, piece, is_last)

    def _on_piece(self, call: ClientCall | None, size_bytes: int, piece: bytes, is_last: bool) -> None:
        fields = self._splitter.split(piece, is_last)
        if self._reply is None:
            fields = self._fields = self._fields + fields
        part, events = _parse(fields), b""
        wire, is_fragmented = self._stream.wire, self._spec.flags & FRAGMENT != 0
        if part.events:
            self._hub.pools.upstream_events += len(part.events)
            batch = batch_of(part, self._spec.namespace, fragment=False)
            (events,), self._next = batch.reply.tails, batch.last + 1
            if self._reply is None:
                # What a namespace removes from the member's size is padded.
                spare_bytes = len(events) - len(fields) if self._spec.namespace is None else MIN_PADDING_BYTES
                self._fields, self._missing_bytes = b"", size_bytes + spare_bytes
                start = batch.reply.header + self.id_field
                self._reply = PiecewiseReply(start, self._missing_bytes, FRAGMENT_BYTES if is_fragmented else 0)
                wire.begin_pieces()
        if self._reply is None:
            return
        if self._spec.namespace is not None and not is_fragmented:
            events = padded(events, len(fields))
        self._missing_bytes -= len(events)
        framed = self._reply.frame(events, is_last)
        if is_last and not is_fragmented:
            framed += padding(self._missing_bytes)
        for number, data in enumerate(framed, 1):
            wire.send_piece(data, is_last and number == len(framed))
        if is_last:
            self._finish()
        elif call is not None:
            pause_until(call, self._when_writable)
            if not call.reading and self._timer is None and self._on_done is not None:
                self._timer = self._hub.call_later(IDLE_S, partial(self._yield_slot, call))
