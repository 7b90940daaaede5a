"""The watch process serves the default keyspace and named ones on the same links."""

import pytest

from kvorum.base.runtime.memory import shares
from kvorum.node.links.events import encode_revision
from kvorum.node.links.frames import PAUSE, RESUME, Kind, Process
from kvorum.node.watch import keyspaces
from kvorum.node.watch.large import SLICE_EVENTS
from kvorum.server.watch.options import PREV
from tests.node.apply.fakes import FRONT
from tests.node.watch.linked_process import WatchUnderTest


@pytest.mark.parametrize(("paused", "other"), [(0, 7), (7, 0)])
def test_keyspace_that_its_front_has_paused_pauses_its_feed_but_takes_no_credit(monkeypatch, paused, other):
    monkeypatch.setattr(keyspaces, "pause_bytes", lambda: 1000)
    watch = WatchUnderTest()
    watch.create(paused)
    watch.create(other)
    watch.receive(Kind.WATCHES, paused, PAUSE)
    changes = [(True, b"%06d" % number, b"<gone>", None) for number in range(SLICE_EVENTS + 1)]
    watch.receive(Kind.EVENTS, paused, encode_revision(2, changes, False))
    assert (watch.requests(), watch.delivered().count(b"<gone>")) == ([PAUSE], 0)
    assert watch.links.consumed == {(Process.APPLY, Kind.EVENTS): watch.events_bytes}
    watch.put(other)
    assert b"<new>" in watch.delivered()
    watch.receive(Kind.WATCHES, paused, RESUME)
    assert (watch.requests(), watch.delivered().count(b"<gone>")) == ([RESUME], len(changes))


@pytest.mark.parametrize("number", [0, 7])
def test_event_that_found_no_credit_is_delivered_once_when_credit_returns(number):
    watch = WatchUnderTest(credit_bytes=1)
    watch.create(number)
    watch.put(number)
    assert b"<new>" not in watch.delivered()
    watch.links.grant(FRONT, Kind.DELIVERIES, 1 << 20)
    watch.run()
    assert watch.delivered().count(b"<new>") == 1


def test_named_keyspaces_share_a_budget_for_their_rings_and_the_default_one_keeps_its_own():
    watch = WatchUnderTest()
    for number in (1, 2, 0, 3, 4):
        watch.create(number)
    sizes = {number: registry._ring.limit_bytes for number, registry in watch.watch._keyspaces.registries.items()}
    assert sizes == {0: shares.recent_events, **dict.fromkeys((1, 2, 3, 4), shares.recent_events // 4)}


@pytest.mark.parametrize("number", [0, 255, 256])
def test_only_watchers_with_prev_kv_get_the_previous_value_whatever_the_scope_number(number):
    watch = WatchUnderTest()
    watch.create(number)
    watch.create(number, handle=2, flags=PREV)
    watch.put(number)
    delivered = watch.delivered()
    assert (delivered.count(b"<new>"), delivered.count(b"<old>")) == (2, 1)
