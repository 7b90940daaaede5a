"""A server that shares its input among tenants."""

import asyncio
import gzip
from types import SimpleNamespace

import pytest

from kvorum.base.tenancy.time_slices import SLICE_S, TimeSlices
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import ClientStream, UnaryClientCall
from kvorum.base.wire.grpc.client_connection import ClientConnection
from kvorum.base.wire.grpc.server_protocol import TOO_MANY_CONNECTIONS, GrpcProtocol
from kvorum.base.wire.grpc.tenant_input import TenantInput
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.limits import ClientLimits
from kvorum.base.wire.server import Server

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


def serve(check, respond=lambda message: message):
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
            unary={PATH: handle},
            streams={STREAM: open_stream},
            on_violation=lambda _, text: state.violations.append(text),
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
