"""The front's Lock and Election services, which run the recipes of `kvorum/client/recipes/protocol.py`.

A recipe's KV and lease requests go through the member's own services with the caller's permissions (A31). It waits on
an internal watch stream, so a blocked call costs as much as a client's watch and fails like one at shutdown.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, Protocol

from google.protobuf.message import Message

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.base.wire.admission.accounts import CALLS, Account, Charge
from kvorum.base.wire.call import CallbackCall, ServerCall
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.peer import NO_PEER
from kvorum.base.wire.routes import ReplyStream
from kvorum.client.recipes import protocol
from kvorum.client.recipes.protocol import NextEvent, Notify, Recipe
from kvorum.errors import ApiError, Code, Status
from kvorum.node.front.member import (
    Caller,
    CallHeaders,
    Handler,
    Member,
    UnaryHandler,
    admit_stream,
    resolve_user,
    with_admission,
)
from kvorum.node.front.services import kv, lease
from kvorum.node.front.services.lock_attempts import RECIPE_BYTES, LockAttempts, timeout_of
from kvorum.node.front.services.streams import StreamedCall
from kvorum.node.front.watch.service import WatchService
from kvorum.node.front.watch.stream import WatchStream
from kvorum.node.links.requests import INTERNAL_USER
from kvorum.pb.election_pb2 import CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest
from kvorum.pb.lock_pb2 import LockRequest, UnlockRequest
from kvorum.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
    WatchRequest,
    WatchResponse,
)

ATTEMPTS: Final = (methods.LOCK, methods.CAMPAIGN)

REQUESTS: Final[dict[type[Any], tuple[str, type[Message]]]] = {
    TxnRequest: (methods.TXN, TxnResponse),
    RangeRequest: (methods.RANGE, RangeResponse),
    DeleteRangeRequest: (methods.DELETE_RANGE, DeleteRangeResponse),
    LeaseGrantRequest: (methods.LEASE_GRANT, LeaseGrantResponse),
}

RECIPES: Final[dict[str, tuple[type[Message], Callable[[Any], Recipe]]]] = {
    methods.LOCK: (LockRequest, lambda request: protocol.lock(request.name, request.lease)),
    methods.UNLOCK: (UnlockRequest, lambda request: protocol.unlock(request.key)),
    methods.CAMPAIGN: (CampaignRequest, lambda request: protocol.campaign(request.name, request.lease, request.value)),
    methods.PROCLAIM: (ProclaimRequest, lambda request: protocol.proclaim(_leader_key(request), request.value)),
    methods.RESIGN: (ResignRequest, lambda request: protocol.resign(_leader_key(request))),
    methods.LEADER: (LeaderRequest, lambda request: protocol.leader_of(request.name)),
}


def _leader_key(request: Any) -> Any:
    return request.leader if request.HasField("leader") else None


def _unless_first(dequeue: TxnRequest) -> TxnRequest:
    """Keeps the key if it holds the lock: its client may have repeated the call at another member, and succeeded."""
    own = dequeue.compare[0]
    prefix = own.key.rpartition(b"/")[0] + b"/"
    is_first = Compare(
        key=prefix,
        range_end=end_of_prefix(prefix),
        target=Compare.CREATE,
        result=Compare.GREATER,
        create_revision=own.create_revision - 1,
    )
    return TxnRequest(compare=[is_first], failure=[RequestOp(request_txn=dequeue)])


class RecipeListener(Protocol):
    def send_response(self, message: bytes, /) -> bool:
        """Sends one response. False pauses the recipe until `RecipeRun.resume`."""

    def on_finished(self, status: Status | None, /) -> None: ...


class RecipeRun:
    """A running recipe, with one operation in flight at a time."""

    def __init__(
        self, locks: LockService, caller: Caller, recipe: Recipe, listener: RecipeListener, account: Account
    ) -> None:
        self._locks = locks
        self._account = account
        self._charge = Charge(account, CALLS, RECIPE_BYTES)
        self.audit: Any = None
        """Set if its call is audited."""
        self.on_first_request: Callable[[ServerCall], None] | None = None
        self._caller = caller
        self._recipe = recipe
        self._listener = listener
        self._reply_type: type[Message] = TxnResponse
        self._wait: EventWait | None = None
        self._is_paused = False
        self._is_aborted = False

    def start(self) -> None:
        self._advance(None)

    def resume(self) -> None:
        if self._is_paused:
            self._is_paused = False
            self._advance(None)

    def abort(self) -> None:
        """Aborts the recipe and cleans up, after any request in flight completes."""
        self._is_aborted = True
        if self._wait is not None:
            self._wait.cancel()
            self.on_watch_closed(errors.CANCELED)
        elif self._is_paused:
            self._is_paused = False
            self._advance(None, ApiError(errors.CANCELED))

    # responses

    def _on_response(self, message: bytes) -> None:
        self._advance(self._reply_type.FromString(message))

    def _on_error(self, status: Status) -> None:
        """Errors inside a recipe become UNKNOWN, except CANCELLED and DEADLINE_EXCEEDED (LE10)."""
        keeps_code = status.code in (Code.CANCELLED, Code.DEADLINE_EXCEEDED) or status in errors.NOT_ACTIVE
        self._advance(None, ApiError(status if keeps_code else Status(Code.UNKNOWN, status.message)))

    def on_event(self, reply: WatchResponse) -> None:
        self._wait = None
        self._advance(reply)

    def on_watch_closed(self, status: Status) -> None:
        self._wait = None
        self._advance(None, ApiError(status))

    def _advance(self, response: object, error: ApiError | None = None) -> None:
        recipe = self._recipe
        if error is not None and error.status in errors.NOT_ACTIVE:
            recipe.close()  # the key stays: a retry with the same lease keeps its position in the queue
            self._listener.on_finished(error.status)
            return
        is_cleanup = error is not None
        try:
            operation = recipe.send(response) if error is None else recipe.throw(error)
            while isinstance(operation, Notify) or (self._is_aborted and not is_cleanup):
                if self._is_aborted or not isinstance(operation, Notify):
                    operation, is_cleanup = recipe.throw(ApiError(errors.CANCELED)), True
                elif self._listener.send_response(operation.reply.SerializeToString()):
                    operation = recipe.send(None)
                else:
                    self._is_paused = True
                    return
        except StopIteration:
            self._listener.on_finished(None)
        except ApiError as failure:
            self._listener.on_finished(failure.status)
        else:
            self._execute(operation, is_cleanup)
        finally:
            del error  # its traceback refers to this frame, which would be a cycle

    def _execute(self, operation: Any, is_cleanup: bool) -> None:
        if not isinstance(operation, NextEvent):
            path, self._reply_type = REQUESTS[type(operation)]
            caller = self._caller
            if is_cleanup and self._locks.member.calls.auth_enabled:
                # The caller's token or permission may be what failed, and a key left behind would hold the lock.
                caller = caller._replace(user=INTERNAL_USER)
            if is_cleanup and self._locks.member.had_outage():
                # A member that resumes may time out a request before it notices that the client has left.
                operation = _unless_first(operation)
            step, message = CallbackCall(self._on_response, self._on_error), operation.SerializeToString()
            if self.audit is not None:
                self.audit.audit_step(step, path, message)
            if self.on_first_request is not None:
                self.on_first_request(step)
                self.on_first_request = None
            self._locks.handlers[path](step, caller, message)
        elif self._is_aborted:
            self._advance(None, ApiError(errors.CANCELED))
        else:
            self._wait = EventWait(self, self._account)
            self._wait.start(self._locks.watches, self._caller, operation)


class EventWait:
    """An internal ReplyStream for a recipe's watches that waits for one event."""

    peer = NO_PEER
    writable = True
    buffered_bytes = 0

    def __init__(self, run: RecipeRun, account: Account) -> None:
        self.account = account
        self._run: RecipeRun | None = run
        self._stream: WatchStream | None = None

    def start(self, watches: WatchService, caller: Caller, operation: NextEvent) -> None:
        stream = self._stream = watches.open_admitted(self, caller)
        for create in operation.watches:
            stream.on_message(WatchRequest(create_request=create).SerializeToString())

    def cancel(self) -> None:
        stream, self._stream, self._run = self._stream, None, None
        if stream is not None:
            stream.on_cancel(None)

    def send(self, message: bytes) -> None:
        """Receives a create response, an event or a compaction notice."""
        run = self._run
        reply = WatchResponse.FromString(message)
        if run is None or not (reply.events or reply.canceled):
            return
        self.cancel()
        if reply.events:
            event = reply.events[0]
            reply.header.revision = event.kv.mod_revision
            reply = WatchResponse(header=reply.header, events=[event])
        run.on_event(reply)

    def send_framed(self, framed: bytes, _messages: int = 1) -> None:
        """As `send`, with gRPC framing. Only the first event counts."""
        _, size = codec.unpack_prefix(framed, 0)
        self.send(framed[codec.PREFIX_SIZE : codec.PREFIX_SIZE + size])

    def begin_pieces(self) -> bool:
        """A recipe watches single keys, so its responses are small."""
        return False

    def send_piece(self, _framed: bytes | memoryview, _is_last: bool) -> None:
        raise AssertionError("this stream takes no pieces")

    def when_writable(self, callback: Callable[[], None]) -> None:
        callback()

    def end(self, code: int, text: str) -> None:
        run, self._run, self._stream = self._run, None, None
        if run is not None:
            run.on_watch_closed(Status(code, text))

    def pause_reading(self) -> None:
        """There is nothing more to read."""

    def resume_reading(self) -> None:
        """There is nothing more to read."""


class UnaryResponder:
    __slots__ = ("_call",)

    def __init__(self, call: ServerCall) -> None:
        self._call = call

    def send_response(self, message: bytes) -> bool:
        self._call.reply(message)
        return True

    def on_finished(self, status: Status | None) -> None:
        """See RecipeListener. An abandoned call gets no response."""
        if status is not None:
            self._call.fail(*status)


class ObserveStream(StreamedCall):
    request_type = LeaderRequest

    def __init__(self, locks: LockService, stream: ReplyStream, caller: Caller) -> None:
        super().__init__(locks.member, stream, caller)
        self._locks = locks
        self._run: RecipeRun | None = None
        locks.member.streams[self] = None

    def on_request(self, request: LeaderRequest) -> None:
        resolve_user(self._member, self.caller, lambda user: self._begin(user, request.name))

    def _begin(self, user: bytes, name: bytes) -> None:
        if not self._closed:
            caller = self.caller._replace(user=user)
            self._run = RecipeRun(self._locks, caller, protocol.observe(name), self, self._stream.account)
            self._run.start()

    def on_cancel(self, reason: object) -> None:
        super().on_cancel(reason)
        run, self._run = self._run, None
        if run is not None:
            run.abort()

    def on_writable(self) -> None:
        if self._run is not None:
            self._run.resume()

    def send_response(self, message: bytes) -> bool:
        self._stream.send(message)
        return self._stream.writable

    def on_finished(self, status: Status | None) -> None:
        """See RecipeListener. Observe finishes only with an error."""
        assert status is not None
        self.stop(status)


class LockService:
    """The Lock and Election services. `random_lease_id` returns 63 random bits for a lease ID."""

    def __init__(
        self, member: Member, watches: WatchService, random_lease_id: Callable[[], int], attempts: LockAttempts
    ) -> None:
        self._attempts = attempts
        self.member = member
        self.watches = watches
        self.handlers: Mapping[str, Handler] = {**kv.handlers(member), **lease.handlers(member, random_lease_id)}

    def unary_handlers(self) -> dict[str, UnaryHandler]:
        return {path: with_admission(self.member, self._handler(path)) for path in RECIPES}

    def _handler(self, path: str) -> Handler:
        request_type, recipe = RECIPES[path]
        is_attempt = path in ATTEMPTS

        def handle(call: ServerCall, caller: Caller, _message: bytes, request: Message) -> None:
            run = RecipeRun(self, caller, recipe(request), UnaryResponder(call), call.account)
            run.audit = call.hooks and call.hooks.audit
            if is_attempt:
                run.on_first_request = partial(self._attempts.begin_write, timeout_of(call))
            call.on_abandon(run.abort)
            run.start()

        handler = kv.parsing(request_type, handle)
        return partial(self._attempts.start_recipe, handler) if is_attempt else handler

    def observe(self, stream: ReplyStream, head: CallHeaders) -> ObserveStream | None:
        caller = admit_stream(self.member, stream, head)
        return None if caller is None else ObserveStream(self, stream, caller)
