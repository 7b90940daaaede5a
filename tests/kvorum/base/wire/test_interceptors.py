"""The wrappers between handlers and the wire that observe how calls finish."""

from typing import Any

from kvorum.base.wire.grpc.interceptors import ObservedHandler, ObservedSink, ObservedStream
from kvorum.base.wire.routes import CancelReason, Sink
from kvorum.errors import Code
from tests.fakes import Stream


class Connection(Sink):
    """A fake connection whose client may have disconnected."""

    context = "before"

    def __init__(self, is_connected: bool) -> None:
        self._is_connected = is_connected

    def reply(self, token: int, message: bytes) -> bool:
        return self._is_connected

    def fail(self, token: int, code: int, text: str) -> bool:
        return self._is_connected


def test_interceptor_records_unary_call_as_cancelled_if_client_disconnected() -> None:
    for is_connected, code in ((True, 0), (False, Code.CANCELLED)):
        statuses: list[Any] = []
        sink = ObservedSink(Connection(is_connected), lambda *status, statuses=statuses: statuses.append(status))
        assert sink.reply(1, b"") is is_connected
        assert statuses[0][0] == code
    assert sink.fail(1, Code.INTERNAL, "x") is False
    assert statuses[1][0] == Code.CANCELLED


def test_interceptor_forwards_the_connection_context_to_handlers() -> None:
    connection = Connection(True)
    sink = ObservedSink(connection, lambda _code, _text: None)
    assert sink.context == "before"
    sink.context = "after"
    assert connection.context == "after"


def test_interceptor_records_the_end_of_a_stream_only_once() -> None:
    class Handler:
        def __getattr__(self, name: str) -> Any:
            return lambda *_: None

    statuses: list[tuple[int, str]] = []
    stream = ObservedStream(Stream(), lambda code, text: statuses.append((code, text)))
    handler: Any = Handler()
    observed = ObservedHandler(handler, stream)
    observed.on_cancel(CancelReason.DEADLINE)
    stream.end(0, "")
    assert statuses == [(Code.DEADLINE_EXCEEDED, CancelReason.DEADLINE.value)]
