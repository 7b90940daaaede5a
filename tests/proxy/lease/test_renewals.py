"""Coalescing of keep-alives into renewals, and the TTLs in the responses."""

from __future__ import annotations

import gc
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.pb.rpc_pb2 import LeaseKeepAliveResponse, ResponseHeader
from kvorum.proxy.lease import renewals as module
from kvorum.proxy.lease.renewals import MAX_IN_FLIGHT, MAX_INTERVAL_S, REPEAT_S, Renewals
from tests.seeds import rounds

pytestmark = pytest.mark.rounds

A, B, C = 1, 2, 3
LEASE = 77
ROUNDING_S = 1e-9


def reply(lease: int = LEASE, ttl_s: int = 9) -> LeaseKeepAliveResponse:
    return LeaseKeepAliveResponse(header=ResponseHeader(revision=5, member_id=8), ID=lease, TTL=ttl_s)


def ttl_of(message: bytes | None) -> int:
    assert message is not None
    response = LeaseKeepAliveResponse.FromString(message)
    assert (response.header.revision, response.header.member_id) == (5, 8)
    return response.TTL


def complete_renewal(core: Renewals, time_s: float = 0.0, lease: int = LEASE, ttl_s: int = 9, stream: int = A) -> None:
    """Renews the lease on behalf of `stream`."""
    assert core.on_keep_alive(stream, 0, lease, time_s) is None
    assert core.take_due(time_s, 10) == [lease]
    assert core.on_response(reply(lease, ttl_s)) == [(stream, 0)]


def test_client_that_has_reconnected_gets_a_renewal_after_the_interval_even_before_the_tick() -> None:
    core = Renewals()
    complete_renewal(core)
    complete_renewal(core, 3.1, stream=B)


def test_keep_alives_during_in_flight_renewal_share_its_response() -> None:
    core = Renewals()
    assert core.on_keep_alive(A, 0, LEASE, 0.0) is None
    assert core.on_keep_alive(B, 0, LEASE, 0.0) is None
    assert core.take_due(0.0, 10) == [LEASE]
    assert core.on_keep_alive(C, 0, LEASE, 0.1) is None
    assert core.on_keep_alive(A, 1, LEASE, 0.1) is None
    assert not core.has_queued
    assert core.on_response(reply()) == [(A, 0), (A, 1), (B, 0), (C, 0)]


@pytest.mark.parametrize(("age_s", "remaining_s"), [(0.0, 9), (0.1, 8), (1.0, 8), (2.9, 6)])
def test_keep_alive_soon_after_renewal_gets_remaining_ttl_rounded_down(age_s: float, remaining_s: int) -> None:
    core = Renewals()
    complete_renewal(core)
    assert ttl_of(core.on_keep_alive(B, 0, LEASE, age_s)) == remaining_s
    assert not core.has_queued


def test_remaining_ttl_counts_from_when_renewal_was_sent() -> None:
    core = Renewals()
    core.on_keep_alive(A, 0, LEASE, 0.0)
    core.take_due(0.0, 10)
    core.on_response(reply())  # comes at 2.0
    assert ttl_of(core.on_keep_alive(B, 0, LEASE, 2.0)) == 7


def test_cached_response_schedules_renewal_at_end_of_interval() -> None:
    core = Renewals()
    complete_renewal(core)
    core.on_keep_alive(B, 0, LEASE, 1.0)
    assert core.due_at == 3.0
    core.tick(2.9)
    assert not core.has_queued
    core.tick(3.0)
    assert core.take_due(3.0, 10) == [LEASE]
    assert core.on_response(reply()) == []
    core.tick(6.0)
    assert core.is_idle  # there was no further keep-alive


def test_lease_without_further_keep_alives_is_not_renewed() -> None:
    core = Renewals()
    complete_renewal(core)
    core.tick(3.0)
    assert core.is_idle and core.due_at is None


def test_repeated_keep_alive_from_same_stream_triggers_new_renewal() -> None:
    core = Renewals()
    complete_renewal(core)
    assert core.on_keep_alive(A, 1, LEASE, 1.0) is None
    assert core.take_due(1.0, 10) == [LEASE]
    assert core.on_response(reply()) == [(A, 1)]
    assert ttl_of(core.on_keep_alive(B, 0, LEASE, 1.5)) == 8
    core.tick(3.0)
    assert not core.has_queued
    core.tick(4.0)  # the interval goes from the last renewal
    assert core.take_due(4.0, 10) == [LEASE]


def test_rapid_keep_alives_from_one_stream_are_throttled() -> None:
    core = Renewals()
    complete_renewal(core)
    assert core.on_keep_alive(A, 1, LEASE, 0.01) is None
    assert core.on_keep_alive(A, 2, LEASE, 0.02) is None
    assert not core.has_queued and core.due_at == REPEAT_S
    assert ttl_of(core.on_keep_alive(B, 0, LEASE, 0.03)) == 8
    core.tick(REPEAT_S)
    assert core.take_due(REPEAT_S, 10) == [LEASE]
    assert core.on_response(reply()) == [(A, 1), (A, 2)]


def test_lease_with_under_one_second_left_is_renewed_upstream() -> None:
    core = Renewals()
    complete_renewal(core, ttl_s=1)
    assert core.on_keep_alive(B, 0, LEASE, 0.2) is None
    assert core.take_due(0.2, 10) == [LEASE]


def test_unknown_lease_gets_ttl_0_and_is_not_cached() -> None:
    core = Renewals()
    core.on_keep_alive(A, 0, LEASE, 0.0)
    core.on_keep_alive(A, 1, 5, 0.0)
    assert core.take_due(0.0, 10) == [LEASE, 5]
    assert core.on_response(reply(ttl_s=0)) == [(A, 0)]
    assert core.on_response(reply(5)) == [(A, 1)]
    assert core.on_keep_alive(B, 0, LEASE, 0.0) is None
    assert core.take_due(0.0, 10) == [LEASE]


def test_renewal_interval_of_long_lease_is_capped() -> None:
    core = Renewals()
    complete_renewal(core, ttl_s=9_000_000_000)
    assert core.due_at == MAX_INTERVAL_S
    assert ttl_of(core.on_keep_alive(B, 0, LEASE, 1.5)) == 8_999_999_998


def test_revoke_discards_cached_renewal() -> None:
    core = Renewals()
    complete_renewal(core)
    core.discard(LEASE)
    assert core.on_keep_alive(B, 0, LEASE, 0.1) is None
    assert core.take_due(0.1, 10) == [LEASE]
    assert core.on_response(reply(ttl_s=0)) == [(B, 0)]


def test_renewal_sent_before_revoke_serves_only_earlier_keep_alives() -> None:
    core = Renewals()
    core.on_keep_alive(A, 0, LEASE, 0.0)
    core.take_due(0.0, 10)
    core.discard(LEASE)
    core.on_keep_alive(B, 0, LEASE, 0.1)
    assert core.take_due(0.1, 10) == [LEASE]
    assert core.on_response(reply()) == [(A, 0)]
    assert core.on_response(reply(ttl_s=0)) == [(B, 0)]
    assert core.is_idle


def test_revoke_sends_throttled_keep_alive_immediately() -> None:
    core = Renewals()
    complete_renewal(core)
    core.on_keep_alive(A, 1, LEASE, 0.01)
    core.discard(LEASE)
    assert core.take_due(0.02, 10) == [LEASE]
    assert core.on_response(reply(ttl_s=0)) == [(A, 1)]
    core.tick(10.0)
    assert core.is_idle and core.due_at is None


def test_in_flight_renewals_are_resent_first_after_upstream_loss() -> None:
    core = Renewals()
    core.on_keep_alive(A, 0, 1, 0.0)
    core.on_keep_alive(A, 1, 2, 0.0)
    core.take_due(0.0, 10)
    core.on_keep_alive(A, 2, 3, 0.0)
    core.on_stream_lost()
    assert core.oldest_sent_at is None
    assert core.take_due(5.0, 10) == [1, 2, 3]
    assert core.oldest_sent_at == 5.0
    assert [core.on_response(reply(lease)) for lease in (1, 2, 3)] == [[(A, 0)], [(A, 1)], [(A, 2)]]


def test_upstream_loss_after_revoke_merges_waiters_into_one_renewal() -> None:
    core = Renewals()
    core.on_keep_alive(A, 0, LEASE, 0.0)
    core.take_due(0.0, 10)
    core.discard(LEASE)
    core.on_keep_alive(B, 0, LEASE, 0.1)
    core.take_due(0.1, 10)
    core.on_stream_lost()
    assert core.take_due(1.0, 10) == [LEASE]
    assert sorted(core.on_response(reply(ttl_s=0))) == [(A, 0), (B, 0)]


def test_scheduled_renewal_is_resent_only_within_promised_ttl() -> None:
    for reconnect_at, sent in ((11.8, [LEASE]), (12.0, [])):
        core = Renewals()
        complete_renewal(core)
        assert core.on_keep_alive(B, 0, LEASE, 2.9) is not None
        core.tick(3.0)
        assert core.take_due(3.0, 10) == [LEASE]
        core.on_stream_lost()
        assert core.take_due(reconnect_at, 10) == sent
        assert core.is_idle is not bool(sent)


def test_queued_keep_alives_of_closed_stream_are_not_sent() -> None:
    core = Renewals()
    core.on_keep_alive(A, 0, 1, 0.0)
    core.on_keep_alive(A, 1, 2, 0.0)
    core.on_keep_alive(B, 0, 2, 0.0)
    core.remove_stream(A, [1, 2])
    assert core.take_due(0.0, 10) == [2]
    core.remove_stream(B, [2])
    assert core.on_response(reply(2)) == []
    core.tick(3.0)
    assert core.is_idle


def test_in_flight_keep_alive_of_closed_stream_is_not_resent() -> None:
    core = Renewals()
    core.on_keep_alive(A, 0, LEASE, 0.0)
    core.take_due(0.0, 10)
    core.remove_stream(A, [LEASE])
    core.on_stream_lost()
    assert core.is_idle


def test_error_with_single_renewal_in_flight_fails_its_waiters() -> None:
    core = Renewals()
    core.on_keep_alive(A, 0, LEASE, 0.0)
    core.on_keep_alive(B, 0, LEASE, 0.0)
    core.take_due(0.0, 10)
    assert core.on_rejected() == [(A, 0), (B, 0)]
    assert core.is_idle


def test_error_with_several_renewals_in_flight_retries_them_one_by_one() -> None:
    core = Renewals()
    for token, lease in enumerate((1, 2, 3)):
        core.on_keep_alive(A, token, lease, 0.0)
    core.take_due(0.0, 10)
    assert core.on_rejected() == []
    assert core.take_due(0.0, 10) == [1]
    assert core.on_response(reply(1)) == [(A, 0)]
    assert core.take_due(0.0, 10) == [2]
    assert core.on_rejected() == [(A, 1)]
    assert core.take_due(0.0, 10) == [3]
    assert core.on_response(reply(3)) == [(A, 2)]
    for token, lease in enumerate((4, 5)):
        core.on_keep_alive(B, token, lease, 0.0)
    assert core.take_due(0.0, 10) == [4, 5]


def test_stream_wide_error_fails_all_waiters_but_keeps_scheduled_renewals() -> None:
    core = Renewals()
    complete_renewal(core, lease=1)
    core.on_keep_alive(B, 0, 1, 1.0)
    core.on_keep_alive(A, 1, 2, 1.0)
    core.take_due(1.0, 10)
    core.on_keep_alive(B, 1, 3, 1.0)
    assert sorted(core.fail_waiting()) == [(A, 1), (B, 1)]
    core.tick(3.0)
    assert core.take_due(3.0, 10) == [1]


def test_out_of_order_response_raises() -> None:
    core = Renewals()
    with pytest.raises(ValueError, match="out-of-order response"):
        core.on_response(reply())
    core.on_keep_alive(A, 0, 1, 0.0)
    core.on_keep_alive(A, 1, 2, 0.0)
    core.take_due(0.0, 10)
    with pytest.raises(ValueError, match="0000000000000002"):
        core.on_response(reply(2))


def test_in_flight_renewals_are_bounded() -> None:
    core = Renewals()
    for lease in range(MAX_IN_FLIGHT + 5):
        core.on_keep_alive(A, lease, lease, 0.0)
    assert len(core.take_due(0.0, 20_000)) == MAX_IN_FLIGHT
    assert not core.has_queued
    core.on_response(reply(0))
    assert core.has_queued and core.take_due(0.0, 10) == [MAX_IN_FLIGHT]


def test_renewal_is_not_cached_beyond_max_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_LEASES", 2)
    core = Renewals()
    complete_renewal(core, lease=1)
    complete_renewal(core, lease=2)
    complete_renewal(core, lease=3)
    assert core.on_keep_alive(B, 0, 1, 0.1) is not None
    assert core.on_keep_alive(B, 0, 3, 0.1) is None


class ModelMember:
    """Tracks lease expiry as a member does."""

    def __init__(self, ttls_s: dict[int, int]) -> None:
        self.ttls_s = ttls_s
        self.ends_at = {lease: float(ttl_s) for lease, ttl_s in ttls_s.items()}

    def renew(self, lease: int, now: float) -> LeaseKeepAliveResponse:
        if now >= self.ends_at.get(lease, 0.0):
            return reply(lease, 0)
        self.ends_at[lease] = now + self.ttls_s[lease]
        return reply(lease, self.ttls_s[lease])


keep_alives = st.tuples(st.floats(0.0, 1.5), st.integers(1, 4), st.sampled_from((1, 2, 3, 99)))


@pytest.mark.slow
@settings(max_examples=rounds(150), deadline=None)
@given(st.lists(keep_alives, max_size=60), st.floats(0.0, 0.09))
def test_coalescing_never_shortens_a_lease_and_limits_renewal_rate(
    schedule: list[tuple[float, int, int]], delay_s: float
) -> None:
    core = Renewals()
    member = ModelMember({1: 1, 2: 5, 3: 60})
    uncoalesced_ends_at = dict(member.ends_at)  # how long each lease lives if every keep-alive is a renewal
    now = 0.0
    scheduled_responses: list[tuple[float, LeaseKeepAliveResponse]] = []
    waiting: set[tuple[int, int]] = set()
    sent: dict[int, list[float]] = {}
    repeated: set[int] = set()
    last_requesters: dict[int, set[int]] = {}

    def check(lease: int, ttl_s: int, time_s: float) -> None:
        """The reported TTL is not too long."""
        if ttl_s == 0:
            assert lease == 99 or member.ends_at[lease] <= time_s
        elif ttl_s < member.ttls_s[lease] or not delay_s:
            assert member.ends_at[lease] >= time_s + ttl_s - ROUNDING_S

    def run(until: float) -> None:
        nonlocal now
        while True:
            due_at = core.due_at
            if core.has_queued:
                for lease in core.take_due(now, 10):
                    sent.setdefault(lease, []).append(now)
                    scheduled_responses.append((now + delay_s, member.renew(lease, now)))
            elif scheduled_responses and scheduled_responses[0][0] <= min(
                until, due_at if due_at is not None else until
            ):
                time_s, response = scheduled_responses.pop(0)
                now = max(now, time_s)
                last_requesters.pop(response.ID, None)
                for waiter in core.on_response(response):
                    waiting.remove(waiter)
                    last_requesters.setdefault(response.ID, set()).add(waiter[0])
                    check(response.ID, response.TTL, now)
            elif due_at is not None and due_at <= until:
                now = max(now, due_at)
                core.tick(now)
            else:
                now = until
                return

    for token, (pause_s, stream, lease) in enumerate(schedule):
        run(now + pause_s)
        if now < uncoalesced_ends_at.get(lease, 0.0):
            uncoalesced_ends_at[lease] = now + member.ttls_s[lease]
        if stream in last_requesters.get(lease, ()):
            repeated.add(lease)
        cached_response = core.on_keep_alive(stream, token, lease, now)
        if cached_response is None:
            waiting.add((stream, token))
        else:
            last_requesters.setdefault(lease, set()).add(stream)
            check(lease, LeaseKeepAliveResponse.FromString(cached_response).TTL, now)
    run(now + 70.0)
    assert not waiting
    for lease, ends_at in uncoalesced_ends_at.items():
        assert member.ends_at[lease] >= ends_at - ROUNDING_S
        times = sent.get(lease, [])
        if times and ends_at > times[-1]:  # it did not end meanwhile
            shortest_s = REPEAT_S if lease in repeated or member.ttls_s[lease] == 1 else member.ttls_s[lease] / 3
            assert all(later - earlier >= shortest_s - ROUNDING_S for earlier, later in pairwise(times))
    assert core.is_idle


def test_renewals_create_no_cyclic_garbage() -> None:
    core = Renewals()
    gc.collect()
    gc.disable()
    try:
        for lease in range(50):
            complete_renewal(core, lease=lease)
            core.on_keep_alive(B, 0, lease, 0.5)
        core.on_stream_lost()
        core.fail_waiting()
        for lease in range(50):
            core.discard(lease)
        core.tick(100.0)
        assert gc.collect() == 0
    finally:
        gc.enable()


@pytest.mark.parametrize("is_resent", [False, True])
def test_stream_that_another_member_has_served_still_forces_its_next_renewal(is_resent: bool) -> None:
    core = Renewals()
    core.on_keep_alive(A, 0, LEASE, 0.0)
    core.take_due(0.0, 10)
    (renewal,) = core.overdue(1.0, 10, is_blocked=False)
    assert core.on_hedged(renewal, reply(), 1.0) == [(A, 0)]
    if is_resent:
        core.on_stream_lost()
        assert core.take_due(1.5, 10) == [LEASE]
    assert core.on_response(reply()) == []
    complete_renewal(core, 2.0)
