"""What stands between handlers and the wire to notice the end of calls."""

from typing import Any

from kvorum.errors import Code
from kvorum.wire.interceptors import ObservedHandler, ObservedSink, ObservedStream
from kvorum.wire.routes import CancelReason
from tests.fakes import Stream


class Connection:
    """One whose client may have gone."""

    context = "before"

    def __init__(self, is_there: bool) -> None:
        self._is_there = is_there

    def reply(self, token: int, message: bytes) -> bool:
        return self._is_there

    def fail(self, token: int, code: int, text: str) -> bool:
        return self._is_there


def test_the_end_of_a_unary_call_is_what_its_client_saw() -> None:
    for is_there, code in ((True, 0), (False, Code.CANCELLED)):
        ends: list[Any] = []
        sink = ObservedSink(Connection(is_there), lambda *end, ends=ends: ends.append(end))
        assert sink.reply(1, b"") is is_there
        assert ends[0][0] == code
    assert sink.fail(1, Code.INTERNAL, "x") is False
    assert ends[1][0] == Code.CANCELLED


def test_handlers_see_the_connection_through_it() -> None:
    connection = Connection(True)
    sink = ObservedSink(connection, lambda _code, _text: None)
    assert sink.context == "before"
    sink.context = "after"
    assert connection.context == "after"


def test_a_stream_ends_once() -> None:
    class Handler:
        def __getattr__(self, name: str) -> Any:
            return lambda *_: None

    ends: list[tuple[int, str]] = []
    stream = ObservedStream(Stream(), lambda code, text: ends.append((code, text)))
    handler: Any = Handler()
    observed = ObservedHandler(handler, stream)
    observed.on_cancel(CancelReason.DEADLINE)
    stream.end(0, "")
    assert ends == [(Code.DEADLINE_EXCEEDED, CancelReason.DEADLINE.value)]
