"""A server that shares its time for input and output among tenants."""

import asyncio
import gzip
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvorum import errors
from kvorum.base.protocol.methods import LOCK, PUT
from kvorum.base.tenancy.time_slices import SLICE_S, TimeSlices
from kvorum.base.wire.admission.accounts import RESPONSES
from kvorum.base.wire.admission.output import IDLE_SWEEP_S
from kvorum.base.wire.admission.shedding import PING_INTERVAL_S, InputDelay
from kvorum.base.wire.grpc import codec, server_protocol
from kvorum.base.wire.grpc.calls import ClientStream, UnaryClientCall
from kvorum.base.wire.grpc.client_connection import ClientConnection
from kvorum.base.wire.grpc.server_connection import STEP_STREAMS
from kvorum.base.wire.grpc.server_protocol import TOO_MANY_CONNECTIONS, GrpcProtocol
from kvorum.base.wire.grpc.stepped_writes import STEP_CONNECTIONS
from kvorum.base.wire.grpc.tenant_input import TenantInput
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.limits import ClientLimits
from kvorum.base.wire.routes import CancelReason
from kvorum.base.wire.server import Server
from tests.fakes import Clock, pool_on

PATH, STREAM = "/test.Service/Method", "/test.Service/Stream"


class Peer:
    """A client, and the transport of its connection at the server."""

    def __init__(self, server, tenant):
        self.is_paused, self.replies = False, []
        self.protocol = GrpcProtocol(server, self, 0.0)
        self.protocol._time = lambda: 0.0
        self.protocol.connection.peer.caller = tenant
        options = {"authority": "a", "scheme": "http", "user_agent": "t"}
        self.client = ClientConnection(
            ClientLimits(), lambda _: None, 0.0, **options, on_ready=lambda: None, on_unprocessed=lambda _: False
        )
        self.send()

    def send(self, *messages, fields=()):
        calls = [UnaryClientCall(PATH, fields, None, item, lambda *end: self.replies.append(end)) for item in messages]
        for call in calls:
            assert self.client.start(call, 0.0)
        self.protocol.data_received(self.client.take_output())
        return calls

    def write(self, data):
        self.client.receive(data, 0.0)

    def pause_reading(self):
        self.is_paused = True

    def resume_reading(self):
        self.is_paused = False

    def is_closing(self):
        return False

    def __getattr__(self, _name):
        return lambda *_args, **_options: None


def serve(check, respond=lambda message: message, pool=None):
    """Each request takes a tenth of a slice."""
    state = SimpleNamespace(time=0.0, soon=[], handled=[], violations=[])

    def handle(call, _head, message):
        state.time += SLICE_S / 10
        state.handled.append(message)
        if (reply := respond(message)) is not None:
            call.reply(reply)

    def open_stream(_stream, _head):
        return SimpleNamespace(on_message=state.handled.append, on_half_close=lambda: state.handled.append("end"))

    async def run():
        server = Server(
            unary={PATH: handle, PUT: handle, LOCK: handle},
            streams={STREAM: open_stream},
            on_violation=lambda _, text: state.violations.append(text),
            pool=pool,
        )
        server.tenant_input = TenantInput(
            TimeSlices(state.soon.append, lambda: state.time), lambda connection: connection.peer.caller, lambda _: 2
        )
        check(server, state)

    asyncio.run(run())


def test_flood_is_processed_in_slices_between_other_connections():
    def check(server, state):
        noisy, sibling, quiet = Peer(server, "noisy"), Peer(server, "noisy"), Peer(server, "quiet")
        quiet.protocol._time = sibling.protocol._time = noisy.protocol._time = lambda: state.time
        flood = [b"%d" % number for number in range(500)]
        noisy.send(*flood[:250], bytes(16_000), *flood[250:])
        sibling.send(b"sibling")
        quiet.send(b"quiet")
        assert state.handled[-1] == b"quiet" and len(state.handled) < 100 and noisy.is_paused
        while state.soon:
            state.soon.pop(0)()
        assert state.handled.index(b"sibling") < 200 and not noisy.is_paused
        assert [reply for _, _, reply in noisy.replies] == [*flood[:250], bytes(16_000), *flood[250:]]

    serve(check)


def offer(server, state, path, timeout_s, calls_per_slice):
    """Sends calls for as many slices as `calls_per_slice` has counts. Returns the ages of those that were handled."""
    peer, socket_input, ages_s = Peer(server, "noisy"), b"", []
    peer.protocol._time = lambda: state.time
    peer.protocol.connection.gate.input = InputDelay()
    for count in calls_per_slice:
        for _ in range(count):
            call = UnaryClientCall(path, (), state.time + timeout_s, b"%f" % state.time, lambda *_end: None)
            assert peer.client.start(call, state.time)
        socket_input += peer.client.take_output()
        started_at = state.time
        if socket_input and not peer.is_paused:
            peer.protocol.data_received(socket_input)
            socket_input = b""
        elif state.soon:
            state.soon.pop(0)()
        ages_s += [started_at - float(message) for message in state.handled]
        state.handled.clear()
        state.time = max(state.time, started_at + SLICE_S)
    return ages_s


@pytest.mark.parametrize(("path", "max_age"), [(PUT, 1.0), (LOCK, 0.5)])
def test_wait_in_the_socket_during_a_tenants_steps_counts_for_shedding(path, max_age):
    def check(server, state):
        timeout_s = 0.4
        ages_s = offer(server, state, path, timeout_s, [60] * 300)
        assert len(ages_s) > 3000
        assert max(ages_s) < max_age * timeout_s + 2 * PING_INTERVAL_S

    serve(check)


@pytest.mark.parametrize("path", [PUT, LOCK])
def test_burst_that_follows_a_tenants_long_steps_is_not_shed(path):
    def check(server, state):
        bursts = ([900] + [0] * 45) * 4 + [0] * 100
        assert len(offer(server, state, path, 0.8, bursts)) == sum(bursts)

    serve(check)


def test_default_keyspace_is_sliced_only_while_a_tenant_is_connected():
    def check(server, state):
        fleet, flood = Peer(server, ""), [b"x"] * 500
        fleet.protocol._time = lambda: state.time
        fleet.send(*flood)
        assert len(state.handled) == 500 and not state.soon
        Peer(server, "quiet")
        fleet.send(*flood)
        assert len(state.handled) < 600 and fleet.is_paused

    serve(check)


def test_large_request_needs_one_turn_among_the_tenants_busy_connections():
    def check(server, state):
        server.tenant_input._max_connections = lambda _tenant: 20
        large, *busy = (Peer(server, "noisy") for _ in range(10))
        for peer in busy:
            peer.send(*[b"x"] * 500)
        large.send(request := bytes(60_000))
        run_slices(state)
        assert state.handled.index(request) < 100 * len(busy)

    serve(check)


def serve_as_member(server, state, has_tenants=True):
    server.tenant_input = TenantInput.at_member(TimeSlices(state.soon.append, lambda: state.time), lambda: has_tenants)


@pytest.mark.parametrize(
    ("has_tenants", "is_proxy", "is_sliced"), [(True, False, True), (True, True, False), (False, False, False)]
)
def test_member_slices_the_input_of_its_direct_clients_while_it_serves_tenants(has_tenants, is_proxy, is_sliced):
    def check(server, state):
        serve_as_member(server, state, has_tenants)
        peer = Peer(server, None)
        peer.protocol._time = lambda: state.time
        if is_proxy:
            peer.protocol.connection.trust()
        peer.send(*[b"x"] * 500)
        assert (len(state.handled) < 100) == is_sliced
        run_slices(state)
        assert len(peer.replies) == 500

    serve(check)


def test_stream_messages_of_one_frame_are_delivered_in_steps():
    def check(server, state):
        peer, messages = Peer(server, "a"), [b"%d" % number for number in range(1000)]
        stream = ClientStream(STREAM, (), None, SimpleNamespace(on_writable=lambda: None))
        stream.send_framed(b"".join(map(codec.frame, messages)))
        stream.half_close()
        peer.client.start(stream, 0.0)
        server.tenant_input._shares["a"].time._now = lambda: len(state.handled) * SLICE_S / 100
        peer.send()
        assert 0 < len(state.handled) < 500
        while state.soon:
            state.soon.pop(0)()
        assert state.handled == [*messages, "end"]

    serve(check)


def test_connection_beyond_tenants_limit_is_closed():
    def check(server, state):
        first, _, third, other = (Peer(server, tenant) for tenant in "aaab")
        assert TOO_MANY_CONNECTIONS in third.client.goaway_text and not other.client.goaway_text
        assert state.violations == [TOO_MANY_CONNECTIONS]
        first.protocol.connection_lost(None)
        assert not Peer(server, "a").client.goaway_text

    serve(check)


@pytest.mark.slow
def test_trusted_connection_survives_relayed_resets():
    def check(server, _state):
        for is_trusted in (False, True):
            peer = Peer(server, None)
            peer.protocol.connection._flood.is_trusted = is_trusted
            calls = peer.send(*[b"x"] * 3000)
            peer.protocol.data_received(b"".join(frames.rst_stream(call.id, frames.ErrorCode.CANCEL) for call in calls))
            assert peer.protocol.connection.closed != is_trusted

    serve(check, lambda _message: None)


def test_tenants_large_response_is_not_compressed(monkeypatch):
    def check(server, _state):
        peer = Peer(server, "a")
        for size in (b"1000", b"300000"):
            peer.send(size, fields=((b"grpc-encoding", b"gzip"),))
        assert compressed == [1000]

    def frame_gzip(message):
        compressed.append(len(message))
        return codec.pack_prefix(1, len(packed := gzip.compress(message))) + packed

    compressed = []
    monkeypatch.setattr(codec, "frame_gzip", frame_gzip)
    serve(check, lambda message: bytes(int(message)))


def open_streams(server, state, tenant, count):
    """Returns a client with that many endless streams. The end of each takes a tenth of a slice."""

    def on_cancel(reason):
        state.time += SLICE_S / 10
        state.handled.append(reason)

    peer = Peer(server, tenant)
    for _ in range(count):
        peer.client.start(ClientStream(STREAM, (), None, Mock()), 0.0)
    peer.send()
    run_slices(state)
    for stream in peer.protocol.connection.streams.values():
        stream.route.is_endless = True
        stream.handler = SimpleNamespace(on_cancel=on_cancel)
    return peer


def run_slices(state):
    """Returns how many items each slice has handled."""
    counts = [len(state.handled)]
    while state.soon:
        state.soon.pop(0)()
        counts.append(len(state.handled))
    return [after - before for before, after in pairwise([0, *counts])]


def deny_authority(protocol):
    protocol.peer.session.denied_authorities = {"a": errors.PERMISSION_DENIED}
    protocol.connection.cancel_denied_streams()


def retire(protocol):
    protocol.retire()
    protocol.connection.finish_drain(0.0)


ENDS = {
    "loss": (lambda protocol: protocol.connection_lost(None), CancelReason.LOST),
    "violation": (lambda protocol: protocol.data_received(frames.window_update(0, 2**31 - 1)), CancelReason.LOST),
    "retirement": (retire, CancelReason.RETIRED),
}


@pytest.mark.parametrize("cause", ENDS)
def test_many_streams_of_a_connection_end_in_slices_and_once_each(cause):
    def check(server, state):
        end, reason = ENDS[cause]
        peer = open_streams(server, state, "noisy", 300)
        end(peer.protocol)
        peer.protocol.connection.on_connection_lost("closed")
        assert max(run_slices(state)) == STEP_STREAMS
        assert state.handled == [reason] * 300
        assert not peer.protocol.connection.streams

    serve(check)


def test_failed_connection_closes_without_sending_the_output_that_its_ending_streams_have_queued():
    def check(server, state):
        peer = open_streams(server, state, "noisy", 300)
        peer.write_eof, peer.close = Mock(), Mock()
        peer.protocol.data_received(frames.settings({frames.INITIAL_WINDOW_SIZE: 1 << 30}))
        peer.protocol.data_received(frames.window_update(0, 1 << 30))
        for stream in peer.protocol.connection.streams.values():
            stream.send(bytes(server.limits.turn_bytes // 10))
        assert peer.protocol.connection.ready_streams
        peer.protocol.data_received(frames.window_update(0, 2**31 - 1))
        assert peer.protocol.connection.streams, "some have yet to end"
        assert peer.write_eof.called or peer.close.called

    serve(check)


def test_streams_of_a_proxys_lost_connection_end_in_steps():
    def check(server, state):
        serve_as_member(server, state)
        proxy = open_streams(server, state, None, 300)
        proxy.protocol.connection.trust()
        proxy.protocol.data_received(frames.settings({}))
        assert proxy.protocol.connection.time_share is None
        proxy.protocol.connection_lost(None)
        assert max(run_slices(state)) == STEP_STREAMS
        assert len(state.handled) == 300

    serve(check)


def test_other_connection_of_the_tenant_is_served_while_many_streams_end():
    def check(server, state):
        leaving, staying = open_streams(server, state, "noisy", 300), Peer(server, "noisy")
        leaving.protocol.connection_lost(None)
        staying.send(b"renewal")
        run_slices(state)
        assert state.handled.index(b"renewal") <= 2 * STEP_STREAMS

    serve(check)


@pytest.mark.parametrize("deny", [lambda protocol: protocol.deny(errors.PERMISSION_DENIED), deny_authority])
def test_denial_ends_all_streams_at_once_so_that_none_gets_a_later_event(deny):
    def check(server, state):
        deny(open_streams(server, state, "noisy", 300).protocol)
        assert state.handled == [CancelReason.DENIED] * 300

    serve(check)


class SlowPeer(Peer):
    """Once it has a state, each write to it and its close take a hundredth of a slice."""

    state = None

    def write(self, data):
        super().write(data)
        self.close()

    def writelines(self, pieces):
        self.write(b"".join(pieces))

    def close(self):
        if self.state is not None:
            self.state.time += SLICE_S / 100
            self.state.handled.append(self)


def connect_fleet(server, state, tenant, count):
    server.tenant_input._max_connections = lambda _tenant: count
    fleet = [SlowPeer(server, tenant) for _ in range(count)]
    for peer in fleet:
        peer.state = state
    return fleet


def send_pings(peers):
    for peer in peers:
        peer.protocol.connection.send_control(frames.ping(bytes(8), ack=True))


@pytest.mark.parametrize(("tenant", "max_writes"), [("noisy", 128), ("", 500)])
def test_output_of_many_connections_is_written_in_slices_only_where_there_are_tenants(tenant, max_writes):
    def check(server, state):
        fleet = connect_fleet(server, state, tenant, 500)
        send_pings(fleet)
        server.flush()
        assert max_writes - STEP_CONNECTIONS <= max(run_slices(state)) <= max_writes
        assert state.handled == fleet

    serve(check)


@pytest.mark.parametrize("has_tick", [False, True])
def test_quiet_tenant_gets_its_output_before_most_of_a_fleet(has_tick):
    def check(server, state):
        (quiet,), fleet = connect_fleet(server, state, "quiet", 1), connect_fleet(server, state, "noisy", 500)
        send_pings([*fleet, quiet])
        server.flush()
        for peer in fleet if has_tick else ():
            peer.protocol.tick(0.0)
        assert state.handled[-1] is quiet and len(state.handled) < 130
        run_slices(state)
        assert len(state.handled) == 501

    serve(check)


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes", [10_000, 200_000], ids=["within the window", "beyond the window"])
def test_output_that_waits_for_its_write_stays_charged_to_the_pool_across_sweeps(size_bytes):
    def check(server, state):
        fleet = connect_fleet(server, state, "noisy", 300)
        for peer in fleet:
            peer.protocol.connection.gate.account = pool.ledger.new_account()
            peer.client.start(ClientStream(STREAM, (), None, Mock()), 0.0)
            peer.send()
        run_slices(state)
        state.handled.clear()
        for peer in fleet:
            stream = peer.protocol.connection.streams[1]
            stream.handler = Mock()
            stream.send(bytes(size_bytes))
        server.flush()
        waiting = [peer for peer in fleet if peer not in state.handled]
        assert len(waiting) > 100
        clock.advance(2 * IDLE_SWEEP_S)
        assert pool.ledger.by_purpose[RESPONSES] >= len(waiting) * size_bytes
        run_slices(state)
        for peer in fleet:
            peer.protocol.connection_lost(None)
        run_slices(state)
        clock.advance(2 * IDLE_SWEEP_S)
        assert pool.ledger.by_purpose[RESPONSES] == 0

    clock = Clock()
    pool = pool_on(clock)
    serve(check, pool=pool)


def test_fleet_that_leaves_is_closed_in_slices():
    def check(server, state):
        fleet = connect_fleet(server, state, "noisy", 500)
        assert all(peer.protocol.eof_received() for peer in fleet)
        assert max(run_slices(state)) <= 101
        assert state.handled == fleet

    serve(check)


def start_long_output(server, state, tenant, count, turns):
    """Returns a fleet whose streams have written the first of several turns of output."""
    server.limits.turn_bytes = 4096
    fleet = connect_fleet(server, state, tenant, count)
    for peer in fleet:
        stream = ClientStream(STREAM, (), None, Mock())
        assert peer.client.start(stream, 0.0)
        peer.protocol.data_received(peer.client.take_output())
    run_slices(state)
    for peer in fleet:
        (stream,) = peer.protocol.connection.streams.values()
        stream.send(bytes(turns * server.limits.turn_bytes))
        peer.protocol.write()
    state.handled.clear()
    return fleet


def test_long_output_of_many_connections_continues_in_slices():
    def check(server, state):
        fleet = start_long_output(server, state, "noisy", 300, turns=3)
        assert 90 <= max(run_slices(state)) <= 110
        assert not any(peer.protocol.connection.queued_bytes for peer in fleet)

    serve(check)


def test_tenants_request_does_not_wait_for_its_long_output():
    def check(server, state):
        fleet = start_long_output(server, state, "noisy", 300, turns=3)
        fleet[-1].send(b"renewal")
        run_slices(state)
        assert state.handled.index(b"renewal") <= 110

    serve(check)


@pytest.mark.parametrize(("kernel_bytes", "may_stall"), [(0, False), (1, True)])
def test_client_that_waits_for_its_next_turn_of_output_cannot_stall(monkeypatch, kernel_bytes, may_stall):
    def check(server, state):
        (peer,) = start_long_output(server, state, "noisy", 1, turns=3)
        peer.protocol.connection.transport = peer
        peer.get_write_buffer_size = lambda: 0
        (backlog,) = peer.protocol.backlogs()
        assert (backlog.drop is not None) == may_stall

    monkeypatch.setattr(server_protocol, "kernel_output_bytes", lambda _transport: kernel_bytes)
    serve(check)
