"""Replies that the proxy reads itself."""

import pytest

from kvorum.base.upstream.replies import parsing_callback
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import LeaseGrantResponse

Outcome = tuple[int, str, LeaseGrantResponse]


@pytest.fixture
def outcomes() -> list[Outcome]:
    return []


def test_successful_reply_is_parsed(outcomes: list[Outcome]) -> None:
    reply = LeaseGrantResponse(ID=7, TTL=6)
    parsing_callback(LeaseGrantResponse, lambda *outcome: outcomes.append(outcome))(0, "", reply.SerializeToString())
    assert outcomes == [(0, "", reply)]


def test_failed_call_yields_empty_reply(outcomes: list[Outcome]) -> None:
    parsing_callback(LeaseGrantResponse, lambda *outcome: outcomes.append(outcome))(Code.UNAVAILABLE, "gone", b"\xff")
    assert outcomes == [(Code.UNAVAILABLE, "gone", LeaseGrantResponse())]


def test_unparsable_reply_becomes_internal_error(outcomes: list[Outcome]) -> None:
    # only its first field is valid
    parsing_callback(LeaseGrantResponse, lambda *outcome: outcomes.append(outcome))(0, "", b"\x10\x07\xff")
    ((code, text, reply),) = outcomes
    assert (code, reply) == (Code.INTERNAL, LeaseGrantResponse())
    assert text.startswith("grpc: error unmarshalling response: ")
