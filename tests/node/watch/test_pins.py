"""A compaction waits for the history that current watchers lack, and for no other."""

from types import SimpleNamespace
from weakref import WeakSet

import pytest

from kvorum import Client
from kvorum.base.runtime.memory import shares
from kvorum.node.apply import event_feed
from kvorum.node.apply.reads.pieces import MAX_STALL_S
from kvorum.node.apply.watch_pins import BURST_PIN_S, WatchPins
from kvorum.node.front.watch.stream import WatchStream
from kvorum.node.links.events import POSITIONS, Item, Positions
from tests.node.watch.assembly import World, create_watch, revisions
from tests.servers import start_in_process
from tests.waiting import DEADLINE_S

VALUE = bytes(50_000)


class PinnedWorld(World):
    def __init__(self):
        super().__init__(fronts=2, window_bytes=100_000, ring_bytes=0)
        self.mvcc = SimpleNamespace(pins=WeakSet(), deleted_rows={}, compacted_revision=-1)
        self.pins = WatchPins(self.mvcc, self.clock.time)
        self.feed = event_feed.EventFeed(self.store.history, pin=self.pins.add, pinned=self.pins.revisions)
        self.client = self.fronts[1].open(mark_bytes=1000)
        create_watch(self, self.client, key=b"a", range_end=b"c")

    def step_apply(self):
        for request in [request for request in self.feed_requests if request[0] == Item.PROBE]:
            self.feed_requests.remove(request)
            self.pins.on_positions(Positions(*POSITIONS.unpack(request)[1:]))
        super().step_apply()

    def write_and_compact(self, keys=(b"a", b"b")):
        """Returns the revisions of the watched events."""
        expected = [self.txn(*[(key, VALUE) for key in keys])] * len(keys) + [self.put(b"a")]
        self.store.compacted = self.mvcc.compacted_revision = self.put(b"other")
        self.run()
        return expected

    def delays_compaction_after(self, seconds):
        self.clock.advance(seconds)
        self.feed.must_probe = True
        self.run()
        self.pins.expire(self.clock.now)
        return any(pin.revision < self.store.compacted for pin in self.mvcc.pins)

    def read_all(self):
        for _ in range(5):
            self.client.read()
            self.run()
        return self.client.take()


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(shares, "events", 200_000)
    monkeypatch.setattr(WatchStream, "is_of_proxy", False)
    for name in ("PART_BYTES", "PINNED_BYTES", "BURST_BYTES"):
        monkeypatch.setattr(event_feed, name, 40_000)
    return PinnedWorld()


@pytest.mark.parametrize("keys", [(b"a",), (b"a", b"b")], ids=["burst", "large"])
@pytest.mark.parametrize("has_credit", [True, False])
def test_compaction_waits_exactly_until_a_current_watcher_has_its_events(world, keys, has_credit):
    world.events_link.granting = has_credit
    for _ in range(24):
        world.put(b"elsewhere", VALUE)
        world.run()
    expected = world.write_and_compact(keys)
    world.events_link.granting = True
    world.events_link.grant()
    assert world.delays_compaction_after(1)
    assert revisions(world.read_all()) == expected
    assert not world.delays_compaction_after(0)


@pytest.mark.parametrize(("read_bytes", "pinned_s"), [(0, 4), (1, MAX_STALL_S)], ids=["stalled", "reading"])
@pytest.mark.parametrize("keys", [(b"a",), (b"a", b"b")], ids=["burst", "large"])
def test_history_stays_pinned_while_its_client_reads_up_to_the_limit(world, keys, read_bytes, pinned_s):
    world.write_and_compact(keys)
    for second in range(1, int(pinned_s) + 1):
        world.client.buffered_bytes -= read_bytes
        assert world.delays_compaction_after(1) == (second < pinned_s)
    assert world.read_all()[-1].compact_revision == world.store.compacted


def test_pin_of_a_burst_ends_on_time_if_no_compaction_waits(world):
    world.put(b"a", VALUE)
    world.put(b"a")
    world.run()
    assert world.pins.revisions()
    world.delays_compaction_after(BURST_PIN_S)
    assert not world.pins.revisions()


@pytest.mark.parametrize("is_proxy", [True, False], ids=["proxy", "interrupted"])
def test_pin_keeps_its_grace_for_a_watcher_that_may_return(world, is_proxy):
    world.client.handler.is_of_proxy = is_proxy
    world.write_and_compact()
    if is_proxy:
        world.read_all()
    else:
        world.client.handler.on_cancel(None)
    assert world.delays_compaction_after(event_feed.PIN_S - 1) and not world.delays_compaction_after(1)


def test_new_watch_at_the_compacted_revision_gets_no_pinned_previous_value(world):
    world.put(b"other")
    world.write_and_compact()
    client = world.fronts[0].open()
    client.create(b"other", start_revision=world.store.compacted, prev_kv=True)
    world.run()
    assert not client.take()[1].events[0].HasField("prev_kv")


@pytest.mark.slow
def test_physical_compaction_does_not_wait_for_the_pin_of_a_delivered_revision(monkeypatch):
    for name, value in {"PART_EVENTS": 1, "PINNED_BYTES": 1, "PIN_S": MAX_STALL_S}.items():
        monkeypatch.setattr(event_feed, name, value)
    with start_in_process() as server, Client(server.address, timeout=DEADLINE_S) as db:
        db.put("a", "")
        with db.watch(prefix="", after=db.put("b", "").revision) as changes:
            db.delete(prefix="")
            change = next(iter(changes))
            assert [event.name for event in change] == ["a", "b"]
            db.compact(change.revision, physical=True)
