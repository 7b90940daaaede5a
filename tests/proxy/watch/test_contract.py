"""Runs the member's watch tests against a proxy, which must behave the same."""

from __future__ import annotations

import inspect
from types import ModuleType
from typing import Final

import pytest

from tests.node.front.watch import test_watch, test_watch_events, test_watch_progress
from tests.proxy.watch.assembly import ProxyClient, ProxyWorld

MEMBER_ONLY_TESTS: Final = {
    # these step through or inspect the member's own processes
    "test_W1_events_during_creation_follow_created_response",
    "test_W12_X15_future_start_revision_is_honoured_after_event_feed_gap",
    "test_W21_closing_stream_removes_its_watches",
    "test_G8_malformed_watch_request_closes_stream",
    "test_P16_shutdown_closes_every_watch_stream",
    "test_WP10_hasleader_watch_stream_is_rejected_without_leader",
    "test_WP11_WP12_WP13_leader_loss_closes_only_hasleader_streams",
    "test_WP4_WP6_no_progress_while_a_watch_catches_up",
    "test_paused_stream_gets_no_progress_until_resumed",
    "test_at_most_one_periodic_progress_query_is_pending",
    "test_closed_streams_do_not_accumulate_in_progress_timer",
    "test_event_is_sent_once_per_front_regardless_of_watch_count",
    "test_W25_watch_requests_keep_order_while_permission_checks_are_pending",
    "test_watches_on_same_key_honour_own_prev_kv_and_filter_options",
    "test_WE2_catch_up_response_header_has_current_store_revision",
    "test_WE3_catch_up_reply_has_at_most_1000_revisions",
    "test_WE8_WE10_WE11_events_carry_prev_kv_only_if_requested",
    "test_WE10_compacted_prev_kv_is_omitted",
    "test_WE10_prev_kv_watch_reads_store_if_event_cache_lacks_prev_kv",
    # the interval is that of the stream at the member, and counts events of all watches that share one there
    "test_WP1_progress_interval_starts_when_stream_opens",
    "test_WP3_event_before_watch_creation_does_not_suppress_progress",
    # a proxy still has what a member has just compacted; `test_errors_and_cleanup` covers the same rules
    "test_W15_compacted_watch_id_stays_reserved_until_client_cancels",
    "test_W16_compacted_watch_suppresses_stream_progress_until_cancelled",
}


def _import_tests(module: ModuleType) -> None:
    for name, test in inspect.getmembers(module, inspect.isfunction):
        parameters = inspect.signature(test).parameters.keys()
        if name.startswith("test_") and "world" in parameters and name not in MEMBER_ONLY_TESTS:
            globals()[name] = test


for _module in (test_watch, test_watch_events, test_watch_progress):
    _import_tests(_module)


@pytest.fixture
def world() -> ProxyWorld:
    return ProxyWorld(ring_bytes=100_000)


@pytest.fixture
def client(world: ProxyWorld) -> ProxyClient:
    return world.open(mark_bytes=1 << 40)


@pytest.mark.parametrize("fragment", [False, True])
def test_large_response_is_relayed_without_parsing_its_events(world: ProxyWorld, fragment: bool) -> None:
    client = world.open(mark_bytes=1 << 30)
    client.create(b"k", b"l", fragment=fragment)
    world.run()
    keys = [b"k%d" % number for number in range(5)]
    revision = world.txn(*[(key, bytes(500_000)) for key in keys])
    world.put(b"k")
    world.run()
    _, *replies = client.take()
    events = [(event.kv.key, event.kv.mod_revision) for reply in replies for event in reply.events]
    assert events == [*((key, revision) for key in keys), (b"k", revision + 1)]
    assert replies[0].fragment == fragment
