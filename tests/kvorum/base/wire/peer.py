"""Drives an I/O-free server or client connection with raw frames. Header blocks are checked by the hpack package."""

import struct
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from unittest.mock import Mock

import h2.config
import h2.connection
import h2.events
from hpack import Decoder, Encoder

from kvorum.base.protocol.methods import PUT
from kvorum.base.wire import peer
from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.grpc.calls import ClientCall
from kvorum.base.wire.grpc.client_connection import ClientConnection
from kvorum.base.wire.grpc.server_calls import UnaryCall
from kvorum.base.wire.grpc.server_connection import ServerConnection
from kvorum.base.wire.grpc.server_protocol import GrpcProtocol
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.connection import Connection
from kvorum.base.wire.http2.frames import ErrorCode
from kvorum.base.wire.limits import KIB, ClientLimits, ServerLimits
from kvorum.base.wire.routes import ServerShared, StreamOpen, UnaryHandler
from tests.fakes import pool_on
from tests.kvorum.base.wire.serving import echo

Fields = list[tuple[bytes, bytes]]


@dataclass(frozen=True)
class Frame:
    """A frame of our core's output."""

    kind: int
    flags: int
    stream_id: int
    payload: bytes

    @property
    def number(self) -> int:
        """The integer payload of RST_STREAM or WINDOW_UPDATE."""
        return int(struct.unpack(">I", self.payload)[0])


def split(data: bytes) -> list[Frame]:
    """Splits complete output into frames."""
    found = []
    start = 0
    while start < len(data):
        header = data[start : start + 9]
        end = start + 9 + int.from_bytes(header[:3], "big")
        assert end <= len(data)
        found.append(Frame(header[3], header[4], int.from_bytes(header[5:], "big"), data[start + 9 : end]))
        start = end
    return found


def request_fields(path: str = "/t.S/Echo", extra: Iterable[tuple[bytes, bytes]] = ()) -> Fields:
    return [
        (b":method", b"POST"),
        (b":scheme", b"http"),
        (b":path", path.encode()),
        (b":authority", b"a"),
        (b"content-type", b"application/grpc"),
        (b"te", b"trailers"),
        *extra,
    ]


class Peer:
    """The remote end of a connection: encodes requests and decodes its output."""

    core: Connection

    def __init__(self) -> None:
        self.now = 1000.0
        self.encoder = Encoder()
        self.decoder = Decoder()
        self.wake_count = 0

    def wake(self, core: object) -> None:
        self.wake_count += 1

    def feed(self, *data: bytes) -> list[Frame]:
        """Feeds bytes to the connection and returns the frames that it sends in response."""
        self.core.receive(b"".join(data), self.now)
        return self.drain()

    def drain(self) -> list[Frame]:
        """Returns all pending output, running as many loop iterations as needed."""
        output = [self.core.take_output()]
        while self.core.has_more_output and not self.core.closed:
            self.core.refill_output()
            output.append(self.core.take_output())
        return split(b"".join(output))

    def block(self, fields: Fields) -> bytes:
        return bytes(self.encoder.encode(fields))

    def headers(self, stream_id: int, fields: Fields, *, end: bool = False) -> bytes:
        return frames.frame(frames.HEADERS, 4 | (1 if end else 0), stream_id, self.block(fields))

    def fields(self, frame: Frame) -> dict[bytes, bytes]:
        """The decoded block of a HEADERS frame."""
        assert frame.kind == frames.HEADERS
        assert frame.flags & frames.END_HEADERS
        return dict(self.decoder.decode(frame.payload, raw=True))


def data(stream_id: int, payload: bytes, *, end: bool = False) -> bytes:
    return frames.frame(frames.DATA, 1 if end else 0, stream_id, payload)


def body(stream_id: int, payload: bytes) -> bytes:
    """DATA frames of at most 16,384 octets, the last with END_STREAM."""
    starts = range(0, len(payload) or 1, 16_384)
    return b"".join([data(stream_id, payload[at : at + 16_384], end=at + 16_384 >= len(payload)) for at in starts])


def message(payload: bytes) -> bytes:
    return struct.pack(">BI", 0, len(payload)) + payload


SETTINGS = frames.settings({})


def _remember(calls, handler, call, head, request):
    calls[call.id] = call
    handler(call, head, request)


class ServerPeer(Peer):
    """The client of a server connection. `started` completes the handshake."""

    core: ServerConnection

    def __init__(
        self,
        *,
        unary: Mapping[str, UnaryHandler] | None = None,
        streams: Mapping[str, StreamOpen] | None = None,
        limits: ServerLimits | None = None,
        pool: MemoryPool | None = None,
    ) -> None:
        super().__init__()
        self.calls: dict[int, UnaryCall] = {}
        """The calls that have reached their handlers, by stream ID."""
        pool = pool or pool_on()
        default: dict[str, UnaryHandler] = {"/t.S/Echo": echo}
        self.shared = ServerShared(
            {
                path: partial(_remember, self.calls, handler)
                for path, handler in (default if unary is None else unary).items()
            },
            dict(streams or {}),
            limits or ServerLimits(),
            pool,
        )
        self.account = pool.ledger.new_account()
        client = peer.Peer("peer", "alice", b"digest", is_grpc=True, session=peer.Session(self.account))
        self.core = ServerConnection(self.shared, self.wake, self.now, client)

    def started(self, settings: dict[int, int] | None = None) -> ServerPeer:
        self.feed(frames.PREFACE, frames.settings(settings or {}), frames.SETTINGS_ACK)
        return self

    def request(self, stream_id: int, text: bytes = b"", path: str = "/t.S/Echo") -> bytes:
        """The frames of a complete unary request."""
        return self.headers(stream_id, request_fields(path)) + body(stream_id, message(text))

    def echo(self, stream_id: int, text: bytes = b"hello") -> bytes:
        """Makes a complete Echo call and returns the response message."""
        output = self.feed(self.request(stream_id, text))
        assert [frame.kind for frame in output] == [frames.HEADERS, frames.DATA, frames.HEADERS]
        assert self.fields(output[2]) == {b"grpc-status": b"0"}
        return output[1].payload[5:]

    def status(self, frame: Frame) -> tuple[int, str]:
        fields = self.fields(frame)
        assert frame.flags & frames.END_STREAM
        return int(fields[b"grpc-status"]), fields.get(b"grpc-message", b"").decode()


class Output:
    """What a connection's protocol reports to the output budget."""

    backlogs, _drop_response = GrpcProtocol.backlogs, GrpcProtocol._drop_response
    _is_write_scheduled = False

    def __init__(self, peer: ServerPeer) -> None:
        self.connection = peer.core
        self._transport = Mock(get_write_buffer_size=lambda: 0, get_extra_info=lambda _: None)


class ClientPeer(Peer):
    """The server of a client connection."""

    core: ClientConnection

    def __init__(self, limits: ClientLimits | None = None) -> None:
        super().__init__()
        self.ready_count = 0
        self.unprocessed_calls: list[ClientCall] = []
        self.core = ClientConnection(
            limits or ClientLimits(),
            self.wake,
            self.now,
            authority="a",
            scheme="http",
            user_agent="test",
            on_ready=self._count_ready,
            on_unprocessed=self._on_unprocessed,
        )

    def _count_ready(self) -> None:
        self.ready_count += 1

    def _on_unprocessed(self, call: ClientCall) -> bool:
        self.unprocessed_calls.append(call)
        return False

    def started(self, settings: dict[int, int] | None = None) -> ClientPeer:
        self.core.take_output()
        self.feed(frames.settings(settings or {}), frames.SETTINGS_ACK)
        return self


def goaway(output: list[Frame]) -> tuple[ErrorCode, str]:
    """Code and text of the GOAWAY that must be the last frame."""
    assert output, "no output"
    assert output[-1].kind == frames.GOAWAY, output
    payload = output[-1].payload
    return ErrorCode(int.from_bytes(payload[4:8], "big")), payload[8:].decode()


def reset(output: list[Frame], stream_id: int) -> ErrorCode:
    """Code of the RST_STREAM that must be the only frame."""
    assert [(frame.kind, frame.stream_id) for frame in output] == [(frames.RST_STREAM, stream_id)], output
    return ErrorCode(output[0].number)


class InterleavingClient:
    """Sends one frame of each stream in turn, as Node and Java do. Each `round_trip` delivers one flight each way."""

    def __init__(self, core):
        self.core = core
        self.h2 = h2.connection.H2Connection(h2.config.H2Configuration(client_side=True))
        self.h2.initiate_connection()
        self.unsent = {}
        self.statuses = {}

    def start(self, request, path=PUT):
        """`request` is a message or its size."""
        stream_id = self.h2.get_next_available_stream_id()
        self.h2.send_headers(stream_id, request_fields(path))
        self.unsent[stream_id] = memoryview(message(bytes(request)))
        return stream_id

    def round_trip(self):
        while sendable := [
            candidate_id for candidate_id in self.unsent if self.h2.local_flow_control_window(candidate_id) > 0
        ]:
            for stream_id in sendable:
                rest = self.unsent[stream_id]
                size = min(len(rest), 16_384, self.h2.local_flow_control_window(stream_id))
                if size > 0:
                    self.h2.send_data(stream_id, bytes(rest[:size]), end_stream=size == len(rest))
                    self.unsent[stream_id] = rest[size:]
                    if size == len(rest):
                        del self.unsent[stream_id]
        flight = self.h2.data_to_send()
        for at in range(0, len(flight), 64 * KIB):
            self.core.receive(flight[at : at + 64 * KIB], 1000.0)
        for event in self.h2.receive_data(self.core.take_output()):
            if isinstance(event, h2.events.ResponseReceived | h2.events.TrailersReceived):
                if b"grpc-status" in dict(event.headers):
                    self.statuses[event.stream_id] = int(dict(event.headers)[b"grpc-status"])
                    self.unsent.pop(event.stream_id, None)
            else:
                assert not isinstance(event, h2.events.ConnectionTerminated), event
