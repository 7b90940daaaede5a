"""The front's gRPC health service (grpc.health.v1). The empty service name stands for the server (G15).

It reports SERVING, except while the keyspace is not active, and during defragmentation with the feature gate
`StopGRPCServiceOnDefrag` (MA19).
"""

from __future__ import annotations

from google.protobuf.message import DecodeError

from kvorum.base.protocol.methods import HEALTH_CHECK
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.routes import ReplyStream
from kvorum.errors import Code, unmarshal_error
from kvorum.node.front.member import CallHeaders, Member, UnaryHandler
from kvorum.node.front.services.streams import StreamedCall
from kvorum.pb.health_pb2 import HealthCheckRequest, HealthCheckResponse

SERVING = HealthCheckResponse(status=HealthCheckResponse.SERVING).SerializeToString()
NOT_SERVING = HealthCheckResponse(status=HealthCheckResponse.NOT_SERVING).SerializeToString()
SERVICE_UNKNOWN = HealthCheckResponse(status=HealthCheckResponse.SERVICE_UNKNOWN).SerializeToString()


class Health:
    def __init__(self) -> None:
        self.state = SERVING
        self.watches: dict[HealthWatch, ReplyStream] = {}

    def set_serving(self, is_serving: bool) -> None:
        state = SERVING if is_serving else NOT_SERVING
        if state != self.state:
            self.state = state
            for stream in self.watches.values():
                stream.send(state)


def unary_handlers(health: Health) -> dict[str, UnaryHandler]:

    def check(call: ServerCall, _head: CallHeaders, message: bytes) -> None:
        try:
            request = HealthCheckRequest.FromString(message)
        except DecodeError as error:
            call.fail(*unmarshal_error(error))
            return
        if request.service:
            call.fail(Code.NOT_FOUND, "unknown service")
        else:
            call.reply(health.state)

    return {HEALTH_CHECK: check}


class HealthWatch(StreamedCall):
    """A learner serves `Check`, but no stream of this kind (M25, M26)."""

    request_type = HealthCheckRequest

    def __init__(self, member: Member, stream: ReplyStream, health: Health) -> None:
        super().__init__(member, stream)
        self._health = health
        member.streams[self] = None

    def on_request(self, request: HealthCheckRequest) -> None:
        if request.service:
            self._stream.send(SERVICE_UNKNOWN)
        else:
            self._stream.send(self._health.state)
            self._health.watches[self] = self._stream

    def on_cancel(self, reason: object) -> None:
        super().on_cancel(reason)
        self._health.watches.pop(self, None)
