"""The life cycle that the streaming calls of a front share. Watches have their own."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, ClassVar

from google.protobuf.message import DecodeError, Message

from kvorum.base.wire.peer import Peer
from kvorum.base.wire.routes import ReplyStream
from kvorum.errors import Code, Status, unmarshal_error
from kvorum.node.front.member import ANONYMOUS, Caller, CallHeaders, Member, register_stream


class OpenStream:
    """However the call closes, `on_cancel` runs. A subclass extends it to release its resources."""

    def __init__(self, member: Member, stream: ReplyStream, caller: Caller = ANONYMOUS) -> None:
        self._member, self._stream, self.caller = member, stream, caller
        self._closed = False

    @property
    def client(self) -> Peer:
        return self._stream.peer

    @classmethod
    def opener(cls, member: Member, *arguments: Any) -> Callable[[Any, CallHeaders], Any]:
        """Opens streams with the admission checks. The constructor also gets `arguments`."""

        def open_(stream: ReplyStream, head: CallHeaders) -> OpenStream:
            handler = cls(member, stream, *arguments)
            handler.caller = register_stream(member, handler, stream, head)
            return handler

        return open_

    def on_writable(self) -> None:
        """Only a subclass that queues its responses needs this."""

    def on_cancel(self, _reason: Any) -> None:
        self._closed = True
        self._member.streams.pop(self, None)
        self._member.leader_streams.pop(self, None)

    def stop(self, status: Status) -> None:
        self._close(*status)

    def _close(self, code: int, text: str) -> None:
        if not self._closed:
            self.on_cancel(None)
            self._stream.end(code, text)


class StreamedCall(OpenStream, ABC):
    """A call with one request and a stream of responses."""

    request_type: ClassVar[type[Message]]
    _has_request = False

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
            self._close(Code.INTERNAL, "cardinality violation: expected one request message")
