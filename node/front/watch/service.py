"""The front's Watch service: opens the streams of a scope, and closes them at a shutdown or without a leader."""

from __future__ import annotations

from collections import deque
from operator import methodcaller

from kvorum import errors
from kvorum.base.tenancy.time_slices import Steps
from kvorum.base.timers import CallLater
from kvorum.base.wire.call import CallbackCall
from kvorum.base.wire.grpc.interceptors import split_watch_stream
from kvorum.base.wire.peer import NO_PEER
from kvorum.base.wire.routes import ReplyStream
from kvorum.errors import Code, Status
from kvorum.node.front.member import ANONYMOUS, Caller, CallHeaders, admit_stream
from kvorum.node.front.watch.deliveries import Deliveries
from kvorum.node.front.watch.stream import WatchStream
from kvorum.node.links.requests import DESCRIBE_IMMEDIATELY, INTERNAL_USER, Op
from kvorum.pb.operator_pb2 import Description
from kvorum.server.watch.retirement import OnProbed, Retirement


class WatchService:
    def __init__(self, deliveries: Deliveries) -> None:
        self.deliveries = deliveries

    def open(self, stream: ReplyStream, head: CallHeaders) -> WatchStream:
        caller = admit_stream(self.deliveries.member, stream, head)
        if caller is not None:
            wire, on_watch = split_watch_stream(stream)
            handler = self.open_admitted(wire, caller)
            handler.on_watch = on_watch
            return handler
        handler = WatchStream(self.deliveries, stream, ANONYMOUS)
        handler.is_closed = True
        return handler

    def open_for_operator(self, stream: ReplyStream, head: CallHeaders) -> WatchStream:
        handler = self.open(stream, head)
        handler.is_operator = True
        return handler

    def open_admitted(self, stream: ReplyStream, caller: Caller) -> WatchStream:
        handler = WatchStream(self.deliveries, stream, caller)
        self.deliveries.streams[handler] = None
        return handler

    def close_leaderless(self) -> None:
        """Closes `hasleader` streams after too long without a leader (WP11)."""
        streams = [item for item in self.deliveries.streams if item.needs_leader]
        self._run(map(methodcaller("end", *errors.NO_LEADER), streams))

    def retire_all(self, status: Status, call_later: CallLater) -> None:
        """Closes the clients' streams shortly, and `close_all` leaves them open until then. Locks resume no watch."""
        streams = [item for item in self.deliveries.streams if item.wire.peer is not NO_PEER and not item.is_retiring]
        for stream in streams:
            stream.is_retiring = True
        if streams:
            retirement = Retirement([*streams], status, [self._read_compacted], call_later, self._run)
            self.deliveries.request_marker(lambda _subject, _revision: retirement.close_streams(), None)

    def _read_compacted(self, _revision: int, done: OnProbed) -> None:
        def on_response(response: bytes) -> None:
            done((compacted := Description.FromString(response).compact_revision, compacted))

        call = CallbackCall(on_response, lambda _status: done(None))
        self.deliveries.member.calls.read(call, Op.DESCRIBE, DESCRIBE_IMMEDIATELY, user=INTERNAL_USER)

    def close_all(self, status: Status = errors.STOPPED) -> None:
        """Closes the locks' streams at once, and the clients' in steps, because they may have very many watches."""
        streams = [item for item in self.deliveries.streams if not item.is_retiring]
        for stream in streams:
            if stream.wire.peer is NO_PEER:
                stream.end(Code(status.code), status.message)
        self._run(_end_in_steps(streams, status))

    def _run(self, steps: Steps) -> None:
        """Runs them in the keyspace's share of time, or all at once on a member without tenants."""
        share = self.deliveries.member.time_share
        if share is None:
            deque(steps, maxlen=0)
        else:
            share.run(steps)


def _end_in_steps(streams: list[WatchStream], status: Status) -> Steps:
    for stream in streams:
        if not stream.is_closed:
            yield from stream.detach()
            stream.wire.end(Code(status.code), status.message)
