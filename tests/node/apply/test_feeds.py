"""The default keyspace and named ones share the stream of events to the watch process."""

from contextlib import closing

import pytest

from kvorum.node.apply.keyspaces import feeds
from kvorum.node.links.events import Gap, MarkerRequest, decode_items, encode_request
from kvorum.node.links.frames import PAUSE, RESUME, SECTION, Kind, Process, split_sections
from kvorum.pb.rpc_pb2 import PutRequest
from tests.node.apply.keyspace_member import Member
from tests.node.apply.parking.member import keyspace_at


def request(member, keyspace, payload):
    member.shell.send_control(Kind.WATCH_REQUEST, SECTION.pack(keyspace.id, len(payload)) + payload)


def sent(member):
    frames = member.shell.links.take(Process.WATCH, Kind.EVENTS)
    return [(number, *decode_items(data, offset)) for frame in frames for number, data, offset in split_sections(frame)]


@pytest.mark.parametrize("order", [1, -1], ids=["default", "named"])
def test_events_of_a_paused_keyspace_become_a_gap_and_the_others_continue(tmp_path, order):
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


def test_default_keyspace_neither_queues_behind_tenants_nor_displaces_them(tmp_path, monkeypatch):
    monkeypatch.setattr(feeds, "FRAME_BYTES", 1)
    member = Member(tmp_path)
    with closing(member.shell):
        ids = [*(keyspace_at(member, member.create(name)).id for name in "abc"), 0]
        marker = encode_request(MarkerRequest(1, True, False))
        member.shell.send_control(Kind.WATCH_REQUEST, b"".join(SECTION.pack(n, len(marker)) + marker for n in ids))
        first_frame = member.shell.links.take(Process.WATCH, Kind.EVENTS)[0]
        assert [number for number, _, _ in split_sections(first_frame)] == [0, ids[0]]
