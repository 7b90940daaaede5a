"""G20: a write that may have been applied never gets a status on which the Go client or jetcd retries it."""

import asyncio
import re
import socket
import time
from pathlib import Path

import pytest

from kvorum import errors
from kvorum.base.protocol.keyspaces import path_prefix, route_of
from kvorum.base.protocol.methods import AT_MOST_ONCE, PUT, RANGE
from kvorum.base.wire.deadlines import WRITE_GRACE_S
from kvorum.base.wire.http2 import frames
from kvorum.client.exceptions import may_be_applied
from kvorum.errors import Code, Status
from kvorum.node.links.requests import NEVER_PROPOSED
from tests.kvorum.base.wire.peer import ServerPeer, data, message, request_fields
from tests.kvorum.base.wire.serving import Serving
from tests.proxy.fake_member import FakeMember, UnaryResult, abort_connection, with_members
from tests.proxy.harness import running_front
from tests.waiting import poll_until

STALE_TOKEN = (errors.INVALID_AUTH_TOKEN.message, errors.AUTH_OLD_REVISION.message)


def go_retries(code, text):
    unsent = ("there is no address available", "there is no connection available")
    by_text = (*STALE_TOKEN, errors.USER_EMPTY.message, errors.NOT_SUPPORTED_FOR_LEARNER.message, *unsent)
    return code in (Code.DEADLINE_EXCEEDED, Code.CANCELLED) or text in by_text


def jetcd_retries(code, text):
    return text in STALE_TOKEN


def node_retries(code, text):
    transient = (Code.CANCELLED, Code.UNKNOWN, Code.DEADLINE_EXCEEDED, Code.RESOURCE_EXHAUSTED, Code.ABORTED)
    return code in (*transient, Code.INTERNAL, Code.UNAVAILABLE) or text == errors.INVALID_AUTH_TOKEN.message


def documented_rows():
    page = (Path(__file__).parents[3] / "docs/behaviour.md").read_text()
    section = page.partition("### Retries of writes")[2].partition("\n#")[0]
    return re.findall(r"^\| ([A-Z_]+) \| `(.+?)…?`.*? \| (no|maybe) \|(.*)\|(.*)\|(.*)\|$", section, re.MULTILINE)


def test_documented_table_matches_the_retry_rules_of_the_clients():
    rows = documented_rows()
    assert len(rows) == 12
    for name, text, applied, *marks in rows:
        rules = [rule(Code[name], text) for rule in (go_retries, jetcd_retries, node_retries)]
        assert [mark.strip() == "retries" for mark in marks] == rules, text
        assert applied == "no" or not any(rules[:2]), text


def test_every_api_error_that_triggers_a_retry_means_not_applied():
    """CANCELLED and DEADLINE_EXCEEDED are covered by the transport's tests below."""
    not_applied = {text for _, text, applied, *_ in documented_rows() if applied == "no"}
    for status in [value for value in vars(errors).values() if isinstance(value, Status)]:
        if status.code not in (Code.CANCELLED, Code.DEADLINE_EXCEEDED) and go_retries(*status):
            assert status.message in not_applied and not may_be_applied(*status)


def pending_call(path, timeout=b""):
    peer = ServerPeer(unary={route_of(path): lambda *_: None}).started()
    peer.shared.clock = lambda: peer.now
    more = [(b"grpc-timeout", timeout)] if timeout else []
    peer.feed(peer.headers(1, request_fields(path, more)), data(1, message(b""), end=True))
    return peer


def advance(peer, seconds):
    """The statuses that the server sends within this time."""
    peer.now += seconds
    for call, core in peer.shared.deadlines.expire(peer.now):
        core.expire(call)
    return [peer.status(frame) for frame in peer.drain()]


@pytest.mark.parametrize("path", [*sorted(AT_MOST_ONCE), path_prefix(7, 1) + PUT])
def test_expired_write_waits_for_its_client_then_reports_an_unknown_outcome(path):
    peer = pending_call(path, b"20m")
    assert advance(peer, WRITE_GRACE_S) == []
    assert advance(peer, 0.04) == [errors.TIMEOUT]


def test_expired_read_gets_deadline_exceeded():
    assert advance(pending_call(RANGE, b"20m"), 0.04) == [(Code.DEADLINE_EXCEEDED, "context deadline exceeded")]


def test_upstream_deadline_exceeded_for_write_becomes_etcd_timeout_error():
    peer = pending_call(PUT, b"5S")
    assert advance(peer, 4.99) == []
    peer.calls[1].fail(Code.DEADLINE_EXCEEDED, "context deadline exceeded")
    assert advance(peer, 1) == [errors.TIMEOUT]


@pytest.mark.parametrize("timeout", [b"", b"30S"])
def test_write_that_was_never_proposed_keeps_its_status(timeout):
    peer = pending_call(PUT, timeout)
    advance(peer, 7)
    peer.calls[1].fail(*NEVER_PROPOSED)
    assert advance(peer, 0) == [NEVER_PROPOSED]


def test_request_arrival_time_uses_uncached_clock_under_uvloop():
    arrivals = []

    with Serving(unary={RANGE: lambda call, *_: arrivals.append(call.connection.now)}, loop="uvloop") as serving:
        peer = ServerPeer()
        with socket.create_connection(("127.0.0.1", serving.port)) as sock:
            sock.sendall(frames.PREFACE + frames.settings({}))
            for number in range(20):
                sent_at = time.monotonic()
                sock.sendall(peer.request(2 * number + 1, path=RANGE))
                serving.wait(lambda count=number: len(arrivals) > count)
                assert arrivals[-1] >= sent_at


@pytest.mark.slow
@with_members(1)
async def test_proxy_reports_every_failure_of_a_sent_write_as_not_retryable(upstream, member: FakeMember):
    failures = {
        "member's deadline": lambda held: held.connection.end_stream(held, 4, "deadline", False),
        "member's reset": lambda held: held.connection._reset(held, 8),
        "lost connection": lambda held: abort_connection(held.connection),
        "proxy's deadline": lambda *_: None,
        "closed upstream": lambda *_: closing.append(asyncio.ensure_future(upstream.close())),
    }
    closing = []
    member.on_call = member.hold
    async with running_front(upstream) as front:
        for name, fail in failures.items():
            result = UnaryResult()
            call = front.channel.call(PUT, b"", result, timeout_s=0.9 if "deadline" in name else None)
            await poll_until(lambda: bool(member.held_calls))
            call.deadline_at = None  # as a client whose timer is late
            fail(member.held_calls.pop())
            code, text, _ = await result.future
            assert code == Code.UNAVAILABLE and not go_retries(code, text) and may_be_applied(code, text), name
        await asyncio.gather(*closing)
