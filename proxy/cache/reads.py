"""Serves Range from the proxy's cache, and wraps the upstream so that other calls invalidate the cache."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any, Final

from kvorum.base.protocol.methods import CAMPAIGN, LOCK, RANGE, RANGE_STREAM, WATCH
from kvorum.base.runtime.memory import shares
from kvorum.base.upstream.interfaces import SentCall, Transport
from kvorum.base.upstream.replies import header_revision
from kvorum.base.wire.admission.accounts import SMALL_BYTES
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.calls import (
    CallHandler,
    ClientCall,
    ClientStream,
    Fields,
    PieceConsumer,
    PieceReceiver,
    UnaryDone,
    piece_consumer,
)
from kvorum.base.wire.grpc.codec import Metadata
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.routes import UnaryHandler
from kvorum.proxy.cache.invalidation import ON_SUCCESS, Invalidator, is_serializable, to_linearizable
from kvorum.proxy.cache.lists import SharedList, SharedLists, is_shareable, max_response_bytes
from kvorum.proxy.cache.range_cache import MAX_SHARE
from kvorum.proxy.callers.resolver import ANONYMOUS, Caller, Callers
from kvorum.proxy.forward import calls
from kvorum.proxy.forward.large_reads import BudgetedCall, LargeReads
from kvorum.proxy.forward.terms import header_field_of
from kvorum.proxy.namespaces.response_filter import ResponseFilter

_OBSERVED_STREAMS: Final = frozenset({RANGE_STREAM, LOCK, CAMPAIGN})


class InvalidatingUpstream:
    """An upstream wrapper that reports responses to the cache. `CachedReads` reports Range responses itself."""

    def __init__(self, upstream: Transport, invalidator: Invalidator) -> None:
        self._upstream = upstream
        self._invalidator = invalidator

    def call(
        self,
        path: str,
        message: bytes,
        done: UnaryDone,
        metadata: Fields | None = None,
        timeout_s: float | None = None,
    ) -> SentCall | None:
        if path in ON_SUCCESS:
            done = _CallObserver(self._invalidator, path, message, done)
        elif not isinstance(done, PieceReceiver):
            done = partial(_observe_outcome, self._invalidator, path, done)
        return self._upstream.call(path, message, done, metadata, timeout_s)

    def open(
        self,
        path: str,
        handler: CallHandler,
        metadata: Fields | None = None,
        timeout_s: float | None = None,
    ) -> ClientStream:
        if path == WATCH:
            handler = _WatchObserver(self._invalidator, handler)
        elif path in _OBSERVED_STREAMS:
            handler = _StreamObserver(self._invalidator, path, handler)
        return self._upstream.open(path, handler, metadata, timeout_s)


def _observe_outcome(invalidator: Invalidator, path: str, done: UnaryDone, code: int, text: str, reply: bytes) -> None:
    invalidator.on_outcome(path, code, text, reply)
    done(code, text, reply)


def _observe_end(
    invalidator: Invalidator, path: str, handler: CallHandler, code: int, text: str, trailers: Metadata
) -> None:
    invalidator.on_outcome(path, code, text, b"")
    handler.on_end(code, text, trailers)


class _Observer(PieceReceiver):
    """Passes pieces through. The keys of such a message are not visited: any may have changed."""

    __slots__ = ("_invalidator", "_is_first_piece", "_receiver")

    _invalidator: Invalidator
    _receiver: Any

    def receive_pieces(self, call: ClientCall, size_bytes: int) -> PieceConsumer | None:
        consume = piece_consumer(self._receiver, call, size_bytes)
        self._is_first_piece = True
        return None if consume is None else partial(self._on_piece, consume)

    def _on_piece(self, consume: PieceConsumer, piece: bytes, is_last: bool) -> None:
        if self._is_first_piece:
            self._is_first_piece = False
            self._invalidator.on_unvisited(piece)
        consume(piece, is_last)


class _CallObserver(_Observer):
    __slots__ = ("_path", "_request")

    def __init__(self, invalidator: Invalidator, path: str, request: bytes, done: UnaryDone) -> None:
        self._invalidator = invalidator
        self._path = path
        self._request = request
        self._receiver = done

    def __call__(self, code: int, text: str, reply: bytes) -> None:
        if code:
            self._invalidator.on_failure(self._path, self._request, code, text)
        elif reply:  # otherwise it arrived in pieces
            self._invalidator.on_reply(self._path, self._request, reply)
        self._receiver(code, text, reply)


class _StreamObserver:
    def __init__(self, invalidator: Invalidator, path: str, handler: CallHandler) -> None:
        self._invalidator = invalidator
        self._path = path
        self._handler = handler
        self._first = True
        self.on_writable = handler.on_writable
        self.on_end = partial(_observe_end, invalidator, path, handler)

    def on_message(self, message: bytes) -> None:
        if self._first:
            self._first = False
            self._invalidator.on_first_response(self._path, message)
        self._handler.on_message(message)


class _WatchObserver(_Observer):
    def __init__(self, invalidator: Invalidator, handler: CallHandler) -> None:
        self._invalidator = invalidator
        self._receiver = handler
        self.on_writable = handler.on_writable
        self.on_end = partial(_observe_end, invalidator, WATCH, handler)

    def on_message(self, message: bytes) -> None:
        self._invalidator.on_events(message)
        self._receiver.on_message(message)


def can_share_cache(caller: Caller) -> bool:
    """Whether this caller may share cached responses with others.

    Only a member can check a token's current permissions, or that there is a leader if the caller requires one (WP10).
    """
    return caller.kind is ANONYMOUS and not caller.hasleader


class CachedReads:
    """The Range handler: serializable reads are served from the cache, and other reads refresh it. Identical lists
    share their upstream reads. RangeStream bypasses the cache.

    With `ordered`, a serializable read that returns an older revision than this proxy has already returned is retried
    as a linearizable read.
    """

    def __init__(
        self,
        reads: LargeReads,
        callers: Callers,
        invalidator: Invalidator,
        lists: SharedLists,
        *,
        ordered: bool,
        read_owned: Callable[[bytes], bytes | None] | None = None,
    ) -> None:
        """`read_owned` returns the response for a key that this proxy owns through key leasing, or None."""
        self._reads = reads
        self._callers = callers
        self._invalidator = invalidator
        self._lists = lists
        self._ordered = ordered
        self._read_owned = read_owned

    def unary(self) -> dict[str, UnaryHandler]:
        return {RANGE: calls.with_admission(self._callers, RANGE, self._serve)}

    def _serve(
        self,
        call: ServerCall,
        head: Head,
        message: bytes,
        caller: Caller,
        request: bytes,
        response_filter: ResponseFilter | None,
    ) -> None:
        invalidator = self._invalidator
        serializable, auth_signs = False, None
        if can_share_cache(caller):
            if self._read_owned is not None and invalidator.is_public:
                reply = self._read_owned(request)
                if reply is not None:
                    calls.respond_filtered(call, response_filter, 0, "", reply)
                    return
            cached, serializable = invalidator.lookup(caller.prefix, message, time.monotonic())
            if cached is not None:
                if response_filter is not None:
                    response_filter.end(0)
                if caller.tenant is not None:
                    caller.tenant.read_rate.charge(len(cached))
                call.reply(cached)
                return
            auth_signs = invalidator.cache.auth_signs
        elif self._ordered and not caller.hasleader:
            serializable = is_serializable(message)
        read = _RangeCall(self._reads, call, head, caller, request, response_filter)
        read.invalidator, read.message, read.shared = invalidator, message, None
        read.auth_signs = auth_signs
        read.min_revision = invalidator.cache.max_revision if serializable and self._ordered else 0
        read.begin(self._lists)


class _RangeCall(BudgetedCall):
    __slots__ = ("auth_signs", "collected", "invalidator", "message", "min_revision", "shared")

    path = RANGE
    invalidator: Invalidator
    message: bytes
    """The request as the client sent it."""
    min_revision: int
    """A reply with a lower revision is stale."""
    auth_signs: int | None
    """The cache's count at the start; None if the caller may not share the cache."""
    collected: list[bytes]
    shared: SharedList | None
    """Other calls that wait for this one's response."""

    def begin(self, lists: SharedLists) -> None:
        if is_shareable(self._request):
            self.cancel_if_abandoned()
            # Clients of a Unix socket have the same address.
            lists.add(self, self._request, hash((self._call.peer.address, id(self._call.connection))))
        else:
            self.send()

    # The `ListCall` interface.

    @property
    def caller(self) -> Caller:
        return self._caller

    @property
    def timeout_s(self) -> float | None:
        return self._head.timeout_s

    @property
    def is_closed(self) -> bool:
        return self._call.is_closed

    def forward(self, shared: SharedList | None = None) -> None:
        self.shared = shared
        self.send()

    def send_shared(self, header: bytes, body: bytes) -> bool:
        budget, client, tenant = self._reads.budget, self._client, self._caller.tenant
        is_metered = tenant is not None and self._response_filter is not None
        if tenant is not None and is_metered and (error := tenant.read_rate_error(RANGE)):
            self.fail(*error)
            return True
        if not budget.can_share(client, self._call, body):
            return False
        if tenant is not None and is_metered:
            tenant.read_rate.charge(len(header) + len(body))
        if self._response_filter is not None:
            self._response_filter.end(0)
        budget.send_shared(client, self._call, header, body)
        return True

    def fail(self, code: int, text: str) -> None:
        self._respond(code, text, b"")

    def _share(self, pieces: list[bytes]) -> None:
        shared, self.shared = self.shared, None
        if shared is not None:
            shared.on_read(pieces)

    # Forwarding.

    def defer(self, dropped_bytes: float = inf) -> None:
        super().defer(dropped_bytes)
        if not self._has_slot:  # the others must not wait for this client's share of the budget
            self._share([])

    def _on_piece(self, call: ClientCall, size_bytes: int, piece: bytes, is_last: bool) -> None:
        """A response that may be shared or cached is collected, which needs a slot."""
        if size_bytes > max_response_bytes() or not self._has_slot:
            super()._on_piece(call, size_bytes, piece, is_last)
        else:
            assert self._pieces is not None
            if piece := self._pieces.filter(piece, is_last):
                self.collected.append(piece)

    def receive_pieces(self, call: ClientCall, size_bytes: int) -> PieceConsumer | None:
        self.collected = []  # also after a retry at another member
        if size_bytes > max_response_bytes() and self.shared is not None:
            shared, self.shared = self.shared, None
            shared.on_read([], is_too_large=True)
        return super().receive_pieces(call, size_bytes)

    def _may_begin(self, first_piece: bytes) -> bool:
        if not self._may_pull:
            return False
        if header_revision(first_piece) < self.min_revision:
            self.min_revision, self._request = 0, to_linearizable(self._request)
            self._release_slot()  # it waits again
            return False
        header, now = header_field_of(first_piece), time.monotonic()
        self.invalidator.on_range(
            self._caller.prefix, self.message, self._request, header, b"", now, is_shareable=False
        )
        self._share([])  # the others must not wait for this client to read
        return True

    def __call__(self, code: int, text: str, reply: bytes) -> None:
        self._sent = None  # it holds the response
        if self._pieces is not None:
            collected, self.collected = self.collected, []
            if self._finish_pieces(code, text):
                return
            if not code and not reply:  # otherwise it failed, or a retry at another member arrived whole
                self._on_pieces(collected)
                return
        if self.min_revision and not code and header_revision(reply) < self.min_revision:
            self._send_linearizable()
        elif len(reply) <= SMALL_BYTES and not self._has_slot:
            self._respond(code, text, reply)
        else:
            super().__call__(code, text, reply)

    def _confirm_public(self) -> bool:
        """Returns whether the response may be cached."""
        return self.auth_signs is not None and self.invalidator.confirm_public(self.auth_signs)

    def _send_linearizable(self) -> None:
        self.min_revision = 0
        self._request = to_linearizable(self._request)
        self.send()

    def _respond(self, code: int, text: str, reply: bytes) -> None:
        if code:
            self.invalidator.on_failure(RANGE, self._request, code, text)
        caller = self._caller
        client_reply = calls.respond_filtered(self._call, self._response_filter, code, text, reply)
        if client_reply is not None:
            self.invalidator.on_range(
                caller.prefix,
                self.message,
                self._request,
                reply,
                client_reply,
                time.monotonic(),
                is_shareable=self._confirm_public(),
            )
        if self.shared is not None:
            self._share([] if client_reply is None else [client_reply])

    def _on_pieces(self, pieces: list[bytes]) -> None:
        if header_revision(pieces[0]) < self.min_revision:
            self._send_linearizable()
            return
        caller, call = self._caller, self._call
        if self._response_filter is not None:
            self._response_filter.end(0)
        size_bytes = sum(map(len, pieces))
        if call.begin_reply(size_bytes):
            for number, piece in enumerate(pieces, 1):
                call.reply_piece(memoryview(piece), number == len(pieces))
        else:
            call.reply(b"".join(pieces))
        is_cached = self._confirm_public() and size_bytes <= shares.range_cache // MAX_SHARE
        client_reply = b"".join(pieces) if is_cached else b""
        self.invalidator.on_range(
            caller.prefix,
            self.message,
            self._request,
            pieces[0],
            client_reply,
            time.monotonic(),
            is_shareable=is_cached,
        )
        self._charge_reply(size_bytes)
        self._share(pieces)
