"""The life cycle that all calls with one request and a stream of responses share."""

from abc import ABC, abstractmethod
from typing import Any, ClassVar

from google.protobuf.message import DecodeError, Message

from kvorum.base.wire.routes import ReplyStream
from kvorum.errors import Code, Status, unmarshal_error
from kvorum.node.front.member import ANONYMOUS, Caller, Member


class StreamedCall(ABC):
    """However the call closes, `on_cancel` runs. A subclass extends it to release its resources."""

    request_type: ClassVar[type[Message]]

    def __init__(self, member: Member, stream: ReplyStream, caller: Caller = ANONYMOUS) -> None:
        self._member, self._stream, self.caller = member, stream, caller
        self._has_request = self._closed = False

    @abstractmethod
    def on_request(self, request: Any, /) -> None: ...

    def on_message(self, message: bytes) -> None:
        if self._has_request or self._closed:
            return  # The transport rejects a second request message.
        self._has_request = True
        try:
            request = self.request_type.FromString(message)
        except DecodeError as error:
            self.stop(unmarshal_error(error))
        else:
            self.on_request(request)

    def on_half_close(self) -> None:
        if not self._has_request:
            self.stop(Status(Code.INTERNAL, "cardinality violation: expected one request message"))

    def on_cancel(self, _reason: object) -> None:
        self._closed = True
        self._member.streams.pop(self, None)
        self._member.leader_streams.pop(self, None)

    def stop(self, status: Status) -> None:
        if not self._closed:
            self.on_cancel(None)
            self._stream.end(*status)
