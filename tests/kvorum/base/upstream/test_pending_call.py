from kvorum.base.upstream.upstream import PendingCall
from kvorum.base.wire.grpc import codec


def test_finished_call_does_not_retain_its_response():
    """Under an overload, thousands of abandoned lists wait for their delayed cancellation."""
    outcomes = []
    call = PendingCall("/t.S/List", (), None, b"", lambda *outcome: outcomes.append(outcome))
    call.reply = b"response"
    call.finish(0, "", codec.NO_METADATA)
    assert outcomes == [(0, "", b"response")] and call.reply is None
