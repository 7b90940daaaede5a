"""The front's Lock and Election services, which run the recipes of `kvorum/client/recipes/protocol.py`.

A recipe's KV and lease requests go through the member's own services with the caller's permissions (A31). It waits on
an internal watch stream, so a blocked call costs as much as a client's watch and fails like one at shutdown.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol

from google.protobuf.message import DecodeError, Message

from kvorum import errors, methods
from kvorum.client.recipes import protocol
from kvorum.client.recipes.protocol import NextEvent, Notify, Recipe
from kvorum.errors import ApiError, Code, Status, unmarshal_error
from kvorum.node.front.dispatch.calls import Sink
from kvorum.node.front.member import AnyHead, Caller, GuardedHandler, Handler, Member, admitted, guarded, identify
from kvorum.node.front.services import kv, lease
from kvorum.node.front.watch.service import WatchService, WatchStream
from kvorum.node.links.requests import INTERNAL_USER
from kvorum.pb.election_pb2 import CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest
from kvorum.pb.lock_pb2 import LockRequest, UnlockRequest
from kvorum.pb.rpc_pb2 import (
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
    WatchRequest,
    WatchResponse,
)
from kvorum.wire import grpc
from kvorum.wire.routes import ReplyStream

REQUESTS: Final[dict[type[Any], tuple[str, type[Message]]]] = {
    TxnRequest: (methods.TXN, TxnResponse),
    RangeRequest: (methods.RANGE, RangeResponse),
    DeleteRangeRequest: (methods.DELETE_RANGE, DeleteRangeResponse),
    LeaseGrantRequest: (methods.LEASE_GRANT, LeaseGrantResponse),
}
"""Recipe request type -> its method and response type."""

RECIPES: Final[dict[str, tuple[type[Message], Callable[[Any], Recipe]]]] = {
    methods.LOCK: (LockRequest, lambda asked: protocol.lock(asked.name, asked.lease)),
    methods.UNLOCK: (UnlockRequest, lambda asked: protocol.unlock(asked.key)),
    methods.CAMPAIGN: (CampaignRequest, lambda asked: protocol.campaign(asked.name, asked.lease, asked.value)),
    methods.PROCLAIM: (ProclaimRequest, lambda asked: protocol.proclaim(_leader(asked), asked.value)),
    methods.RESIGN: (ResignRequest, lambda asked: protocol.resign(_leader(asked))),
    methods.LEADER: (LeaderRequest, lambda asked: protocol.leader_of(asked.name)),
}
"""Unary method -> its request type and recipe."""


def _leader(asked: Any) -> Any:
    return asked.leader if asked.HasField("leader") else None


class WaitingSink(Sink, Protocol):
    """A Sink that reports when its call is abandoned."""

    def when_gone(self, token: int, gone: Callable[[], None], /) -> None:
        """Calls `gone()` if the call is cancelled, times out or is disconnected before its response."""


class RecipeCaller(Protocol):
    """The receiver of a recipe's responses."""

    def tell(self, message: bytes, /) -> bool:
        """Sends one response. False pauses the recipe until `RecipeRun.go_on`."""

    def ended(self, status: Status | None, /) -> None:
        """The recipe has finished, possibly with an error."""


class RecipeRun:
    """A running recipe, with one operation in flight at a time. It is the Sink of the recipe's requests."""

    def __init__(self, locks: LockService, caller: Caller, recipe: Recipe, listener: RecipeCaller) -> None:
        self._locks = locks
        self._caller = caller
        self._recipe = recipe
        self._listener = listener
        self._reply: type[Message] = TxnResponse
        self._wait: EventWait | None = None
        self._held = False
        self._given_up = False

    def begin(self) -> None:
        """Starts the first operation."""
        self._next(None)

    def go_on(self) -> None:
        """Resumes once the caller is writable again."""
        if self._held:
            self._held = False
            self._next(None)

    def give_up(self, status: Status = errors.CANCELED) -> None:
        """Aborts the recipe and cleans up, after any request in flight completes."""
        self._given_up = True
        if self._wait is not None:
            self._wait.leave()
            self.on_lost(status)
        elif self._held:
            self._held = False
            self._next(None, ApiError(status))

    # responses

    def reply(self, _token: int, message: bytes) -> None:
        """See Sink."""
        self._next(self._reply.FromString(message))

    def fail(self, _token: int, code: int, text: str) -> None:
        """See Sink. Errors inside a recipe become UNKNOWN, except CANCELLED and DEADLINE_EXCEEDED (LE10)."""
        kept = code in (Code.CANCELLED, Code.DEADLINE_EXCEEDED) or (code, text) in errors.NOT_ACTIVE
        self._next(None, ApiError(Status(code if kept else Code.UNKNOWN, text)))

    def on_event(self, reply: WatchResponse) -> None:
        """The awaited event has arrived."""
        self._wait = None
        self._next(reply)

    def on_lost(self, status: Status) -> None:
        """The watch was closed."""
        self._wait = None
        self._next(None, ApiError(status))

    def _next(self, answer: object, error: ApiError | None = None) -> None:
        recipe = self._recipe
        if error is not None and error.status in errors.NOT_ACTIVE:
            recipe.close()  # the key stays: a retry with the same lease keeps its position in the queue
            self._listener.ended(error.status)
            return
        try:
            want = recipe.send(answer) if error is None else recipe.throw(error)
            while isinstance(want, Notify):
                if self._given_up:
                    want = recipe.throw(ApiError(errors.CANCELED))
                elif self._listener.tell(want.reply.SerializeToString()):
                    want = recipe.send(None)
                else:
                    self._held = True
                    return
        except StopIteration:
            self._listener.ended(None)
        except ApiError as ended:
            self._listener.ended(ended.status)
        else:
            self._ask(want, is_cleanup=error is not None)
        finally:
            del error  # its traceback refers to this frame, and cycles are not collected here

    def _ask(self, want: Any, is_cleanup: bool) -> None:
        if not isinstance(want, NextEvent):
            path, self._reply = REQUESTS[type(want)]
            caller = self._caller
            if is_cleanup and self._locks.member.calls.with_users:
                # The caller's token or permission may be what failed, and a key left behind would hold the lock.
                caller = caller._replace(user=INTERNAL_USER)
            self._locks.handlers[path](self, 0, caller, want.SerializeToString())
        elif self._given_up:
            self._next(None, ApiError(errors.CANCELED))
        else:
            self._wait = EventWait(self)
            self._wait.begin(self._locks.watches, self._caller, want)


class EventWait:
    """An internal ReplyStream for a recipe's watches that waits for one event."""

    writable = True

    def __init__(self, run: RecipeRun) -> None:
        self._run: RecipeRun | None = run
        self._stream: WatchStream | None = None

    def begin(self, watches: WatchService, caller: Caller, want: NextEvent) -> None:
        """Creates the watches."""
        stream = self._stream = watches.begin(self, caller)
        for create in want.watches:
            stream.on_message(WatchRequest(create_request=create).SerializeToString())

    def leave(self) -> None:
        """Cancels the watches; no more callbacks follow."""
        stream, self._stream, self._run = self._stream, None, None
        if stream is not None:
            stream.on_cancel(None)

    def send(self, message: bytes) -> None:
        """Receives a create response, an event or a compaction notice."""
        run = self._run
        reply = WatchResponse.FromString(message)
        if run is None or not (reply.events or reply.canceled):
            return
        self.leave()
        if reply.events:
            event = reply.events[0]
            reply.header.revision = event.kv.mod_revision
            reply = WatchResponse(header=reply.header, events=[event])
        run.on_event(reply)

    def send_framed(self, framed: bytes, _messages: int = 1) -> None:
        """As `send`, with gRPC framing. Only the first event counts."""
        _, size = grpc.unpack_prefix(framed, 0)
        self.send(framed[grpc.PREFIX_SIZE : grpc.PREFIX_SIZE + size])

    def end(self, code: int, text: str) -> None:
        """The member closed the stream."""
        run, self._run, self._stream = self._run, None, None
        if run is not None:
            run.on_lost(Status(code, text))

    def pause_reading(self) -> None:
        """There is nothing more to read."""

    def resume_reading(self) -> None:
        """There is nothing more to read."""


class UnaryResponder:
    """The RecipeCaller of a unary call."""

    __slots__ = ("_sink", "_token")

    def __init__(self, sink: Sink, token: int) -> None:
        self._sink = sink
        self._token = token

    def tell(self, message: bytes) -> bool:
        """See RecipeCaller."""
        self._sink.reply(self._token, message)
        return True

    def ended(self, status: Status | None) -> None:
        """See RecipeCaller. An abandoned call gets no response."""
        if status is not None:
            self._sink.fail(self._token, *status)


class Observation:
    """The stream handler of one Observe call."""

    def __init__(self, locks: LockService, stream: ReplyStream, caller: Caller) -> None:
        self._locks = locks
        self._stream = stream
        self._caller = caller
        self._asked = False
        self._run: RecipeRun | None = None
        self._over = False
        locks.member.streams[self] = None

    def on_message(self, message: bytes) -> None:
        """Handles the request; the transport rejects a second one."""
        if self._over or self._asked:
            return
        try:
            request = LeaderRequest.FromString(message)
        except DecodeError as error:
            self.ended(unmarshal_error(error))
            return
        self._asked = True
        identify(self._locks.member, self._caller, lambda user: self._begin(user, request.name))

    def _begin(self, user: bytes, name: bytes) -> None:
        if not self._over:
            self._run = RecipeRun(self._locks, self._caller._replace(user=user), protocol.observe(name), self)
            self._run.begin()

    def on_half_close(self) -> None:
        """The client has sent its request."""
        if not self._asked:
            self.ended(Status(Code.INTERNAL, "cardinality violation: expected one request message"))

    def on_cancel(self, _reason: object) -> None:
        """The client cancelled the stream or disconnected."""
        self._leave(errors.CANCELED)

    def on_writable(self) -> None:
        """The stream is writable again."""
        if self._run is not None:
            self._run.go_on()

    def stop(self, status: Status) -> None:
        """See Stoppable."""
        self.ended(status)

    def tell(self, message: bytes) -> bool:
        """See RecipeCaller."""
        self._stream.send(message)
        return self._stream.writable

    def ended(self, status: Status | None) -> None:
        """See RecipeCaller. Observe finishes only with an error."""
        assert status is not None
        if not self._over:
            self._leave(status)
            self._stream.end(*status)

    def _leave(self, status: Status) -> None:
        self._over = True
        self._locks.member.streams.pop(self, None)
        run, self._run = self._run, None
        if run is not None:
            run.give_up(status)


class LockService:
    """The Lock and Election services. `random_id` returns 63 random bits for a lease ID."""

    def __init__(self, member: Member, watches: WatchService, random_id: Callable[[], int]) -> None:
        self.member = member
        self.watches = watches
        self.handlers: dict[str, Handler] = {**kv.handlers(member), **lease.handlers(member, random_id)}

    def unary(self) -> dict[str, GuardedHandler]:
        """The unary methods by path."""
        return {path: guarded(self.member, self._serve(*recipe)) for path, recipe in RECIPES.items()}

    def _serve(self, request_type: Any, recipe: Callable[[Any], Recipe]) -> Handler:
        def handle(sink: Any, token: int, caller: Caller, message: bytes) -> None:
            try:
                request = request_type.FromString(message)
            except DecodeError as error:
                sink.fail(token, *unmarshal_error(error))
                return
            run = RecipeRun(self, caller, recipe(request), UnaryResponder(sink, token))
            sink.when_gone(token, run.give_up)
            run.begin()

        return handle

    def observe(self, stream: Any, head: AnyHead) -> Observation | None:
        """Opens a /v3electionpb.Election/Observe stream."""
        caller = admitted(self.member, stream, head)
        return None if caller is None else Observation(self, stream, caller)
