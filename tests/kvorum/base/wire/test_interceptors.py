"""The wrappers between handlers and the wire that observe how calls finish."""

from typing import Any

import pytest

from kvorum.base.wire.grpc.interceptors import ObservedHandler, ObservedStream
from kvorum.base.wire.routes import CancelReason
from kvorum.errors import Code
from tests.fakes import Stream
from tests.kvorum.base.wire.peer import ServerPeer


@pytest.mark.parametrize("is_closed", [False, True])
@pytest.mark.parametrize("outcome", [(0, "", b"response"), (Code.INTERNAL, "x", b"")])
def test_hooks_get_the_outcome_and_the_clients_status_once(outcome, is_closed) -> None:
    peer, outcomes, statuses = ServerPeer(unary={"/t.S/Echo": lambda *_: None}).started(), [], []
    peer.feed(peer.request(1))
    hooks = peer.calls[1].observe()
    hooks.on_outcome.append(lambda *seen: outcomes.append(seen))
    hooks.on_end.append(lambda code, _text: statuses.append(code))
    if is_closed:
        peer.core.on_connection_lost("closed")
    for _ in range(2):
        peer.calls[1].respond(*outcome)
    assert (outcomes, statuses) == ([outcome], [Code.CANCELLED if is_closed else outcome[0]])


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
