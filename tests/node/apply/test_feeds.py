"""The default keyspace and named ones share the stream of events to the watch process."""

from contextlib import closing

import pytest

from kvorum.base.runtime.memory import shares
from kvorum.node.apply import event_feed
from kvorum.node.apply.keyspaces import feeds
from kvorum.node.apply.reads.pieces import MAX_STALL_S
from kvorum.node.links.events import Gap, HistoryRequest, MarkerRequest, Probe, decode_items, encode_request
from kvorum.node.links.frames import PAUSE, RESUME, SECTION, Kind, Process, split_sections
from kvorum.node.links.ops import Op
from kvorum.pb.rpc_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest
from tests.node.apply.keyspace_member import Member
from tests.node.apply.parking.member import keyspace_at


def request(member, keyspace, payload):
    member.shell.send_control(Kind.WATCH_REQUEST, SECTION.pack(keyspace.id, len(payload)) + payload)


def sent(member):
    frames = member.shell.links.take(Process.WATCH, Kind.EVENTS)
    return [(number, *decode_items(data, offset)) for frame in frames for number, data, offset in split_sections(frame)]


@pytest.mark.parametrize("order", [1, -1], ids=["default", "named"])
def test_events_of_a_paused_keyspace_become_a_gap_and_the_others_continue(tmp_path, order, monkeypatch):
    monkeypatch.setattr(shares, "events", 1000)
    member = Member(tmp_path)
    with closing(member.shell):
        paused, other = (keyspace_at(member, address) for address in (b"", member.create("a"))[::order])
        for keyspace in (paused, other):
            request(member, keyspace, encode_request(MarkerRequest(1, True, False)))
        assert len(sent(member)) == 2
        request(member, paused, PAUSE)
        for keyspace in (paused, other, paused):
            member.write(keyspace.address, PutRequest(key=b"k"))
        assert [(number, item.revision) for number, item in sent(member)] == [(other.id, 2)]
        request(member, paused, RESUME)
        assert sent(member) == [(paused.id, Gap(1, 3))]


@pytest.mark.parametrize(("is_read", "pinned_s"), [(False, event_feed.PIN_S), (True, MAX_STALL_S)])
def test_history_from_a_large_revision_outlasts_a_compaction_while_needed(tmp_path, monkeypatch, is_read, pinned_s):
    monkeypatch.setattr(event_feed, "PART_EVENTS", 1)
    monkeypatch.setattr(event_feed, "PINNED_BYTES", 1)
    member = Member(tmp_path)
    with closing(member.shell):
        keyspace = keyspace_at(member, b"")
        for key in (b"a", b"b"):
            member.write(b"", PutRequest(key=key))
        request(member, keyspace, encode_request(MarkerRequest(1, True, True)))
        member.write(b"", DeleteRangeRequest(key=b"a", range_end=b"c"))
        member.write(b"", PutRequest(key=b"c"))
        member.write(b"", CompactionRequest(revision=5))
        _read_pin = keyspace.store.mvcc.pin(3) if is_read else None

        def history_after(seconds):
            member.time += seconds
            member.write(b"", PutRequest(key=b"c"))
            member.shell.links.take(Process.WATCH, Kind.EVENTS)
            request(member, keyspace, encode_request(HistoryRequest(2, 4, 1, 1, True, None)))
            for _ in range(3):  # one part per iteration
                member.shell.run_once()
            return [item for _, *items in sent(member) for item in items if type(item) is not Probe]

        assert all(change[3] for change in history_after(pinned_s - 1)[0].changes)
        for _ in range(0 if is_read else 3):
            member.read(b"", Op.RENEW_PIN, (4).to_bytes(8))
            assert history_after(0.5)[0].changes and history_after(pinned_s - 1)[0].changes
        assert history_after(2)[0].is_compacted


def test_default_keyspace_neither_queues_behind_tenants_nor_displaces_them(tmp_path, monkeypatch):
    monkeypatch.setattr(feeds, "FRAME_BYTES", 1)
    member = Member(tmp_path)
    with closing(member.shell):
        ids = [*(keyspace_at(member, member.create(name)).id for name in "abc"), 0]
        marker = encode_request(MarkerRequest(1, True, False))
        member.shell.send_control(Kind.WATCH_REQUEST, b"".join(SECTION.pack(n, len(marker)) + marker for n in ids))
        first_frame = member.shell.links.take(Process.WATCH, Kind.EVENTS)[0]
        assert [number for number, _, _ in split_sections(first_frame)] == [0, ids[0]]
