"""The proxy rejects lock attempts itself while a member rejects them, and at no other time."""

from math import inf
from unittest.mock import Mock

import pytest

from kvorum import errors
from kvorum.base.protocol.methods import CAMPAIGN, LOCK, TXN
from kvorum.base.wire.http2 import frames
from kvorum.client.recipes import protocol
from kvorum.proxy.callers.resolver import Caller
from kvorum.proxy.forward import lock_limits
from kvorum.proxy.forward.calls import Relays
from kvorum.proxy.forward.large_reads import LargeReads
from kvorum.proxy.forward.lock_limits import GROWTH_S, LIMIT_S, MIN_ATTEMPTS, LockLimits
from tests import virtual_time
from tests.fakes import Clock
from tests.kvorum.base.wire.peer import ServerPeer, data, message, request_fields

REJECTION = errors.REQUEST_TOO_MANY_REQUESTS
MANY = 20 * MIN_ATTEMPTS


def start_many(limits, tenant="a", timeout_s=1.0, count=MANY):
    """Returns the attempts that have started."""
    return list(filter(None, (limits.try_start(tenant, timeout_s) for _ in range(count))))


def after_rejection(open_attempts):
    clock = Clock()
    limits = LockLimits(clock.time)
    attempts = start_many(limits, count=open_attempts + 1)
    attempts.pop()(*REJECTION)
    return limits, clock, attempts


@pytest.mark.parametrize("status", [(0, ""), errors.CANCELED, errors.TIMEOUT, errors.NO_LEADER])
def test_attempts_that_wait_for_a_lock_or_a_slow_member_meet_no_limit(status):
    limits = LockLimits(float)
    start_many(limits).pop()(*status)
    assert len(start_many(limits)) == MANY


def test_after_a_rejection_an_attempt_starts_only_in_place_of_another():
    limits, _, attempts = after_rejection(500)
    assert not start_many(limits)
    attempts.pop()(0, "")
    assert len(start_many(limits)) == 1


def test_limit_grows_and_ends_although_all_open_attempts_wait_for_a_held_lock():
    limits, clock, _ = after_rejection(500)
    clock.advance(GROWTH_S)
    assert len(start_many(limits)) == 500
    clock.advance(LIMIT_S)
    assert len(start_many(limits)) == MANY


def test_limit_spares_small_clients_other_tenants_and_patient_attempts():
    limits, _, _ = after_rejection(1)
    assert len(start_many(limits)) == MIN_ATTEMPTS - 1
    assert len(start_many(limits, tenant="b")) == len(start_many(limits, timeout_s=30)) == MANY


@pytest.mark.parametrize("path", [LOCK, CAMPAIGN, TXN])
def test_attempt_is_not_forwarded_after_the_member_has_rejected_one(path, monkeypatch):
    monkeypatch.setattr(lock_limits, "MIN_ATTEMPTS", 1)
    monkeypatch.setattr(lock_limits, "GROWTH_S", inf)
    monkeypatch.setattr(lock_limits, "LIMIT_S", inf)

    async def test():
        upstream = Mock()
        callers = Mock(resolve_or_wait=lambda *_: Caller("", False, (), None, None))
        peer = ServerPeer(
            unary=LargeReads(upstream.call, callers, Mock(max_unchecked_bytes=100)).unary(),
            streams=Relays(upstream, callers).handlers_for([LOCK, CAMPAIGN]),
        ).started()
        request = message(next(protocol.lock(b"name", 1)).SerializeToString())
        sends = upstream.call if path == TXN else upstream.open

        def attempt(stream_id, fields=((b"grpc-timeout", b"1S"),)):
            return peer.feed(peer.headers(stream_id, request_fields(path, fields)), data(stream_id, request, end=True))

        def end(number, status):
            if path == TXN:
                sends.call_args_list[number].args[2](*status, b"")
            else:
                sends.call_args_list[number].args[1].on_end(*status, {})
            peer.drain()

        attempt(1)
        attempt(3)
        end(0, REJECTION)
        (trailers,) = [frame for frame in attempt(5) if frame.kind == frames.HEADERS]
        assert (peer.status(trailers), sends.call_count) == (REJECTION, 2)
        attempt(7, fields=())  # a member rejects no attempt without a deadline
        end(1, errors.NO_LEADER)
        attempt(9)
        assert sends.call_count == 4

    virtual_time.run(test)
