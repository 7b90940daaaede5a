"""The `Front` core on virtual time, with the test in the place of raft, apply and watch."""

from random import Random
from unittest.mock import Mock

import pytest

from kvorum import errors
from kvorum.base.protocol import keyspaces, methods
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.node.front.core import Front
from kvorum.node.front.keyspaces import scopes
from kvorum.node.front.runtime import FrontRuntime
from kvorum.node.front.services import health
from kvorum.node.links.frames import (
    DEFRAGMENTING,
    LEADERSHIP,
    PAUSE,
    RESUME,
    SECTION,
    Kind,
    Process,
    pack_frame,
    unpack_frame,
)
from kvorum.node.links.requests import ACCESS, ACCESS_SEQUENCE, ADDRESS, MORE, REPLY
from kvorum.node.links.shared_indexes import SharedIndexes
from kvorum.node.links.watches import encode_events
from kvorum.pb.operator_pb2 import CatalogEntry
from tests.fakes import Clock, Head, Responses, Stream
from tests.sim.member import base_config

HAS_LEADER = {"hasleader": ("true",)}
TENANT = 7
in_each_keyspace = pytest.mark.parametrize("keyspace_id", [0, TENANT], ids=["default", "named"])


class Harness:
    def __init__(self):
        self.clock, self.transport = Clock(), Mock()
        runtime = FrontRuntime(
            now=self.clock.time,
            loop_time=self.clock.time,
            unix_ns=lambda: 0,
            call_soon=lambda callback: self.clock.call_later(0, callback),
            call_later=self.clock.call_later,
            run_in_thread=Mock(),
            blob_files=Mock(),
            random=Random(0),
            secure_random=Random(0),
            logger=Logger((), Level.INFO, LogFormat.CONSOLE),
            yield_cpu=lambda: None,
            is_cpu_short=lambda: False,
        )
        child = Mock(config=base_config(), index=0, member_id=1, cluster_id=2, incarnation=3, indexes=SharedIndexes())
        self.front = Front(child, Mock(), runtime, Mock(), self.transport)
        self.elect(term=2, leader=1)

    def control(self, kind, payload):
        self.front.on_control([unpack_frame(pack_frame(Process.RAFT, kind, 0, payload))])

    def elect(self, *, term, leader):
        self.control(Kind.LEADERSHIP, LEADERSHIP.pack(term, leader, 0, False))

    def reply(self, sequence, code, body):
        payload = REPLY.pack(sequence, len(body), code) + body
        self.front.on_data([unpack_frame(pack_frame(Process.APPLY, Kind.REPLIES, 0, payload))])

    def set_state(self, keyspace_id, state):
        address = ADDRESS.pack(keyspace_id, 1) if keyspace_id else b""
        self.reply(ACCESS_SEQUENCE, MORE, ACCESS.pack(False, state) + address)

    def open(self, keyspace_id, method, metadata=None):
        stream, head = Stream(), Head(metadata)
        stream.connection = Mock()
        head.path = (keyspaces.path_prefix(keyspace_id, 1) if keyspace_id else "") + method
        self.front.handlers.all_streams()[keyspaces.route_of(head.path)](stream, head)
        for sequence in list(self.front.calls.table):  # The router looks a named keyspace up.
            self.reply(sequence, 0, ACCESS.pack(False, CatalogEntry.ACTIVE) + b"tenant")
        return stream

    @property
    def is_healthy(self):
        sink = Responses()
        self.front.handlers.unary[methods.HEALTH_CHECK](sink(0), Head(), b"")
        return sink.responses == [(0, health.SERVING)]


@pytest.fixture
def h():
    return Harness()


def test_hang_before_the_first_tick_counts_as_an_outage(h):
    assert not h.front.member.had_outage()
    h.clock.now += 2
    assert h.front.member.had_outage()


@in_each_keyspace
def test_hasleader_calls_are_admitted_for_one_election_timeout_after_a_transfer(h, keyspace_id):
    h.elect(term=3, leader=0)
    assert h.open(keyspace_id, methods.WATCH, HAS_LEADER).end_status is None
    h.clock.advance(1)
    assert h.open(keyspace_id, methods.WATCH, HAS_LEADER).end_status == errors.NO_LEADER


@in_each_keyspace
@pytest.mark.parametrize("method", [methods.WATCH, methods.KEEP_ALIVE])
def test_WP11_only_hasleader_streams_close_without_a_leader(h, keyspace_id, method):
    strict, tolerant = h.open(keyspace_id, method, HAS_LEADER), h.open(keyspace_id, method)
    h.elect(term=2, leader=0)
    h.clock.advance(2.5)
    assert strict.end_status is None
    h.clock.advance(1)
    assert (strict.end_status, tolerant.end_status) == (errors.NO_LEADER, None)


@in_each_keyspace
@pytest.mark.parametrize("method", [methods.WATCH, methods.KEEP_ALIVE, methods.OBSERVE])
def test_retirement_closes_only_that_keyspaces_streams_and_shutdown_the_rest(h, keyspace_id, method):
    own, others = h.open(keyspace_id, method), [h.open(TENANT - keyspace_id, method), h.open(0, methods.HEALTH_WATCH)]
    h.set_state(keyspace_id, CatalogEntry.FROZEN)
    assert own.end_status is None
    h.set_state(keyspace_id, CatalogEntry.RETIRED)
    assert [stream.end_status for stream in (own, *others)] == [errors.IS_RETIRED, None, None]
    h.front.close_streams()
    assert [stream.end_status for stream in others] == [errors.STOPPED] * 2


def test_member_is_healthy_only_while_active_and_not_defragmenting(h):
    for state in (CatalogEntry.FROZEN, CatalogEntry.ACTIVE):
        h.set_state(0, state)
        for is_defragmenting in (True, False):
            h.control(Kind.DEFRAGMENTING, DEFRAGMENTING.pack(is_defragmenting))
            assert h.is_healthy == (state == CatalogEntry.ACTIVE and not is_defragmenting)


def test_default_keyspace_gets_a_time_share_once_it_has_a_neighbour(h):
    h.front.tick()
    assert h.front.member.time_share is None
    h.open(TENANT, methods.WATCH)
    h.front.tick()
    h.front.tick()
    assert h.front.member.time_share is not None
    h.transport.share_input.assert_called_once()
    _, has_tenants = h.transport.share_input.call_args.args
    assert has_tenants()


def test_operator_who_visits_every_keyspace_leaves_few_scopes_and_drops_no_tenants(h, monkeypatch):
    monkeypatch.setattr(scopes, "OPERATOR_SCOPES_PER_SWEEP", 4)
    addresses = [(TENANT, 1), *((keyspace_id, keyspaces.ANY_EPOCH) for keyspace_id in range(1, 100))]
    for address in addresses:
        h.front.scopes.open(address, lambda _scope: None)
        (sequence,) = h.front.calls.table
        h.reply(sequence, 0, ACCESS.pack(False, CatalogEntry.ACTIVE) + b"tenant")
    assert len(h.front.scopes.named) <= 9 and h.front.scopes.name_of(TENANT, 1) == "tenant"


def test_only_named_scopes_are_dropped_when_idle(h):
    h.open(TENANT, methods.WATCH)
    h.front.close_streams()
    h.clock.advance(100)
    assert list(h.front.scopes.by_number.values()) == [h.front.scopes.default]


@in_each_keyspace
def test_scope_pauses_its_events_while_too_many_wait_for_its_turn(h, keyspace_id, monkeypatch):
    h.open(TENANT, methods.WATCH)
    h.front.tick()
    (scope,) = (scope for scope in h.front.scopes.by_number.values() if scope.keyspace_id == keyspace_id)
    scope.member.time_share.defer(lambda: None)  # Deliveries queue behind this work.
    item = encode_events(5, [1], 1, b"event")
    monkeypatch.setattr(scopes, "pause_bytes", lambda: 2 * len(item))
    frame = unpack_frame(pack_frame(Process.WATCH, Kind.DELIVERIES, 0, SECTION.pack(scope.number, len(item)) + item))
    for is_paused in (False, True, True):
        h.front.on_data([frame])
        assert scope.is_paused == is_paused
    h.clock.advance(0)
    sent = b"".join(call.args[2] for call in h.front.links.send.call_args_list if call.args[1] == Kind.WATCHES)
    assert sent == b"".join(SECTION.pack(scope.number, 1) + request for request in (PAUSE, RESUME))
    assert scope.undelivered_bytes == 0
