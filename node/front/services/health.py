"""The front's gRPC health service (grpc.health.v1). The empty service name stands for the server (G15).

It reports SERVING, except while the keyspace is not active, and during defragmentation with the feature gate
`StopGRPCServiceOnDefrag` (MA19).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.errors import Code, unmarshal_error
from kvorum.node.front.dispatch.calls import Sink
from kvorum.node.front.member import AnyHead, GuardedHandler, Member, enter
from kvorum.pb.health_pb2 import HealthCheckRequest, HealthCheckResponse

SERVING = HealthCheckResponse(status=HealthCheckResponse.SERVING).SerializeToString()
NOT_SERVING = HealthCheckResponse(status=HealthCheckResponse.NOT_SERVING).SerializeToString()
SERVICE_UNKNOWN = HealthCheckResponse(status=HealthCheckResponse.SERVICE_UNKNOWN).SerializeToString()

CHECK = "/grpc.health.v1.Health/Check"
WATCH = "/grpc.health.v1.Health/Watch"


class Health:
    """The serving status and its watchers."""

    def __init__(self) -> None:
        self.state = SERVING
        self.watches: dict[HealthWatch, None] = {}

    def set_serving(self, serves: bool) -> None:
        """Updates the serving status."""
        state = SERVING if serves else NOT_SERVING
        if state != self.state:
            self.state = state
            for watch_ in self.watches:
                watch_.say(state)


def unary(health: Health) -> dict[str, GuardedHandler]:
    """The unary method by path."""

    def check(sink: Sink, token: int, _head: AnyHead, message: bytes) -> None:
        try:
            request = HealthCheckRequest.FromString(message)
        except DecodeError as error:
            sink.fail(token, *unmarshal_error(error))
            return
        if request.service:
            sink.fail(token, Code.NOT_FOUND, "unknown service")
        else:
            sink.reply(token, health.state)

    return {CHECK: check}


class HealthWatch:
    """One Health.Watch stream: sends the current status, then each change."""

    def __init__(self, member: Member, health: Health, stream: Any) -> None:
        self._member = member
        self._health = health
        self._stream = stream
        self._asked = False
        self._ended = False
        member.streams[self] = None

    def on_message(self, message: bytes) -> None:
        if self._asked or self._ended:
            return  # the transport rejects a second request message
        self._asked = True
        try:
            request = HealthCheckRequest.FromString(message)
        except DecodeError as error:
            self._end(*unmarshal_error(error))
            return
        if request.service:
            self._stream.send(SERVICE_UNKNOWN)
        else:
            self._stream.send(self._health.state)
            self._health.watches[self] = None

    def say(self, state: bytes) -> None:
        """Sends a new status."""
        self._stream.send(state)

    def on_half_close(self) -> None:
        if not self._asked:
            self._end(Code.INTERNAL, "cardinality violation: expected one request message")

    def on_cancel(self, _reason: object) -> None:
        self._ended = True
        self._health.watches.pop(self, None)
        self._member.streams.pop(self, None)
        self._member.leader_streams.pop(self, None)

    def stop(self, status: errors.Status) -> None:
        """See Stoppable."""
        self._end(*status)

    def _end(self, code: int, text: str) -> None:
        if not self._ended:
            self.on_cancel(None)
            self._stream.end(code, text)

    def on_writable(self) -> None:
        pass


def watch(member: Member, health: Health) -> Callable[[Any, AnyHead], HealthWatch]:
    """Opens Watch calls. A learner serves `Check`, but no stream of this kind (M25, M26)."""

    def open_(stream: Any, head: AnyHead) -> HealthWatch:
        handler = HealthWatch(member, health, stream)
        enter(member, handler, stream, head)
        return handler

    return open_
