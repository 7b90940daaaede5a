"""Choosing the current endpoint from the health of each."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.base.upstream.endpoints import Endpoint, Endpoints, Health, parse_endpoint

A, B, C = (Endpoint(f"10.0.0.{n}:2379", None) for n in (1, 2, 3))


def starting_at_first(*endpoints: Endpoint) -> Endpoints:
    return Endpoints(endpoints, lambda found: found[0])


@pytest.mark.parametrize(
    ("text", "endpoint"),
    [
        ("10.0.0.1:2379", Endpoint("10.0.0.1:2379", None)),
        ("http://host:2379", Endpoint("host:2379", False)),
        ("http://host:2379/", Endpoint("host:2379", False)),
        ("https://host:1", Endpoint("host:1", True)),
        ("host", Endpoint("host:2379", None)),
        ("[::1]:2379", Endpoint("[::1]:2379", None)),
        ("unix:///run/member.sock", Endpoint("unix:/run/member.sock", False)),
        ("unixs://member.sock", Endpoint("unix:member.sock", True)),
        ("unix:/run/member.sock", Endpoint("unix:/run/member.sock", None)),
    ],
)
def test_endpoint_formats_are_parsed(text: str, endpoint: Endpoint) -> None:
    assert parse_endpoint(text) == endpoint


@pytest.mark.parametrize(
    "text", ["", "http://", ":2379", "host:", "host:0", "host:65536", "ftp://host:1", "a:b:c", "h/p"]
)
def test_invalid_endpoint_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="endpoint"):
        parse_endpoint(text)


def test_initial_endpoint_is_random_and_sticky() -> None:
    chosen = {Endpoints((A, B, C), random.Random(seed).choice).current for seed in range(50)}
    assert chosen == {A, B, C}
    endpoints = starting_at_first(A, B)
    assert not endpoints.on_up(B)
    assert not endpoints.on_down(B)
    assert endpoints.current == A


def test_down_endpoint_is_replaced_by_a_healthy_one() -> None:
    endpoints = starting_at_first(A, B, C)
    endpoints.on_up(C)
    assert endpoints.on_down(A)
    assert endpoints.current == C


def test_endpoints_are_tried_round_robin_when_all_are_down() -> None:
    endpoints = starting_at_first(A, B, C)
    tried = []
    for _ in range(6):
        tried.append(endpoints.current)
        endpoints.on_down(endpoints.current)
    assert tried == [A, B, C, A, B, C]
    assert not endpoints.serving


def test_unhealthy_endpoint_is_left_only_for_a_healthy_one() -> None:
    endpoints = starting_at_first(A, B)
    endpoints.on_up(B)
    assert not endpoints.on_unhealthy(A)
    assert endpoints.current == A, "perhaps no endpoint is healthy"
    assert not endpoints.on_unhealthy(B)
    assert not endpoints.on_up(A)
    assert endpoints.current == A, "it has recovered first"
    endpoints.on_unhealthy(A)
    assert endpoints.on_up(B)
    assert endpoints.current == B


def test_down_endpoint_stays_down_when_reported_unhealthy() -> None:
    endpoints = starting_at_first(A, B)
    endpoints.on_down(B)
    endpoints.on_unhealthy(B)
    assert endpoints.health(B) is Health.DOWN


def test_replacing_endpoints_switches_only_if_current_is_removed() -> None:
    endpoints = starting_at_first(A, B)
    assert not endpoints.replace((A, C))
    assert endpoints.all == [A, C]
    assert endpoints.replace((B, C))
    assert endpoints.current == B
    assert not endpoints.on_down(A), "reports about removed endpoints are ignored"


EVENTS = st.lists(
    st.one_of(
        st.tuples(st.sampled_from(["up", "sick", "down"]), st.sampled_from([A, B, C])),
        st.tuples(st.just("replace"), st.sets(st.sampled_from([A, B, C]), min_size=1).map(tuple)),
    ),
    max_size=40,
)


@pytest.mark.slow
@given(EVENTS, st.randoms(use_true_random=False))
def test_current_endpoint_is_always_listed_and_serving_if_any_is_up(
    events: list[tuple[str, object]], rng: random.Random
) -> None:
    endpoints = Endpoints((A, B), rng.choice)
    for name, argument in events:
        before = endpoints.current
        if name == "replace":
            assert isinstance(argument, tuple)
            changed = endpoints.replace(argument)
        else:
            assert isinstance(argument, Endpoint)
            known = argument in endpoints.all
            changed = {"up": endpoints.on_up, "sick": endpoints.on_unhealthy, "down": endpoints.on_down}[name](argument)
            assert known or not changed
            if name == "up" and known:
                assert endpoints.serving
        assert changed == (endpoints.current != before)
        assert endpoints.current in endpoints.all
