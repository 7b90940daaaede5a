"""The gRPC transport's limits on hostile or broken peers, each with its default, reason and effect.

They are not dataclasses, whose import would take a quarter of a command-line tool's start-up time.
"""

from typing import dataclass_transform

from kvorum.wire.frames import UNLIMITED_STREAMS

KIB = 1024
MIB = 1024 * KIB

GRPC_OVERHEAD_BYTES = 512 * KIB
"""How much larger than the largest request a gRPC message may be before the wire itself refuses it (P4, G1)."""


@dataclass_transform(kw_only_default=True, frozen_default=True)
class Limits:
    """Limits with defaults, which keyword arguments override."""

    def __init__(self, **given: object) -> None:
        for name, value in given.items():
            if not hasattr(type(self), name):
                raise TypeError(f"unknown limit {name}")
            setattr(self, name, value)


class ConnectionLimits(Limits):
    """The limits of one HTTP/2 connection, for clients and servers."""

    header_list_bytes: int = 64 * KIB
    """Fields of one header block, 32 octets of overhead each. Not advertised: etcd says 16 MiB, which a peer
    would make us decode while all others wait, and clients do not ask. grpc-go's default is
    16 MiB, nginx takes 32 KiB, C-core 16 KiB; a token is the largest value a client of this API sends, some KiB.
    If exceeded: the call fails with RESOURCE_EXHAUSTED. The compressed block has the same bound, and there
    ENHANCE_YOUR_CALM ends the connection, since the rest cannot be decoded."""

    continuation_frames: int = 32
    """CONTINUATION frames of one block (CVE-2024-27316 and its kin). 64 KiB in full frames take 4.
    If exceeded: ENHANCE_YOUR_CALM."""

    stream_window_bytes: int = 256 * KIB
    """INITIAL_WINDOW_SIZE we advertise. etcd has 65,535 and grows it by a bandwidth estimate; with 256 KiB
    nearly every request arrives whole, without a WINDOW_UPDATE and the round trip it costs. It is also the most that
    is held for a stream whose handler has stopped reading. If exceeded: FLOW_CONTROL_ERROR for the stream."""

    connection_window_bytes: int = 16 * MIB
    """Window of the connection: large, so that streams never wait for one another; the memory is bounded by
    `unfinished_bytes`. If exceeded: FLOW_CONTROL_ERROR."""

    unfinished_bytes: int = 64 * MIB
    """Inbound bytes a connection may have us hold: messages not yet complete, and streams not being read.
    If exceeded: the stream that brings more fails with RESOURCE_EXHAUSTED."""

    message_bytes: int = 2 * MIB
    """One received message, also after decompression. If exceeded: RESOURCE_EXHAUSTED with grpc-go's text."""

    queued_bytes: int = 64 * MIB
    """Outbound bytes that wait for a connection's windows or its socket, not counting a server's largest reply. If
    exceeded: new streams are refused (REFUSED_STREAM, which clients retry), and while the socket is full nothing is
    read."""

    stream_queue_bytes: int = 32 * MIB
    """Outbound bytes of one stream whose sender does not heed `writable`; a single message may be larger.
    If exceeded: the stream fails with RESOURCE_EXHAUSTED."""

    high_water_bytes: int = 256 * KIB
    """A stream with more waiting is not writable …"""

    low_water_bytes: int = 64 * KIB
    """… until it has less than this."""

    turn_bytes: int = 1 * MIB
    """DATA given to the transport in one turn of the loop, so that a reply of a gigabyte is not copied at once and
    other connections get their turn."""

    unsent_bytes: int = 512 * KIB
    """What the kernel takes beyond what is under way to the peer. It would take 4 MiB, behind which every event waits;
    what it does not take stays in the streams' queues, which have their turns. Less would make an event for a thousand
    watchers of one stream two writes."""

    control_backlog_bytes: int = 64 * KIB
    """Control frames (acknowledgements, resets) written to a socket that takes nothing (CVE-2019-9512, -9515).
    If exceeded: the connection is aborted; a GOAWAY would not arrive either."""

    control_frames_burst: int = 10_000
    """Frames that do no work: SETTINGS, PING, PRIORITY, WINDOW_UPDATE, empty DATA, RST_STREAM of a finished stream,
    unknown types (CVE-2019-9511 to -9518). One costs about a microsecond. The budget is refilled by work (8 for a
    new stream and for a message sent, 1 per 512 bytes of DATA sent) and time. If exceeded: ENHANCE_YOUR_CALM."""

    control_frames_per_s: int = 1_000

    resets_burst: int = 2_000
    """Streams that end before their time, by the client's RST_STREAM (CVE-2023-44487) or by ours for a fault of the
    client's (CVE-2025-8671). nghttp2 allows 1,000 and 33 per second. Streams that were answered, or lived for a
    second (as Envoy has it), are left out: clients of this API give up calls in thousands when a cluster stands still.
    If exceeded: ENHANCE_YOUR_CALM."""

    resets_per_s: int = 200

    head_cache_entries: int = 256
    """Decoded header blocks kept per connection; only those of at most `head_cache_item_bytes`. Few of them have a
    grpc-timeout. If exceeded: the cache starts anew."""

    head_cache_item_bytes: int = 4 * KIB


class ServerLimits(ConnectionLimits):
    """The limits of a server."""

    stream_window_bytes: int = 65_535
    """The default of HTTP/2, which etcd has too (G14). Larger messages take a WINDOW_UPDATE each 32 KiB."""

    max_concurrent_streams: int = UNLIMITED_STREAMS
    """--max-concurrent-streams. Advertised unless it is 2^32 - 1, as etcd does. If exceeded: REFUSED_STREAM."""

    streams_hard_limit: int = 100_000
    """Streams of one connection, whatever is advertised: one takes about 1 KiB. If exceeded: REFUSED_STREAM."""

    preface_timeout_s: float = 10.0
    """From accept (and the TLS handshake) to the whole client preface, or the first HTTP/1.1 request line and
    headers. If exceeded: closed."""

    first_request_timeout_s: float = 120.0
    """From accept to the first request of an HTTP/2 connection. Clients of this API connect ahead of their first
    call, and a balancer holds spare connections. If exceeded: GOAWAY and close."""

    idle_timeout_s: float | None = None
    """Without streams for this long: graceful GOAWAY. Off, as in grpc-go."""

    keepalive_min_time_s: float | None = 5.0
    """--grpc-keepalive-min-time: pings of a client with streams may be this far apart; without streams 2 hours.
    The third that comes sooner: GOAWAY ENHANCE_YOUR_CALM `too_many_pings`. None: they are control frames like others,
    as on etcd's client URLs with TLS, where Go's HTTP server answers them."""

    keepalive_interval_s: float = 7200.0
    """--grpc-keepalive-interval: silence after which the server pings."""

    keepalive_timeout_s: float = 20.0
    """--grpc-keepalive-timeout: silence after that ping. If exceeded: closed."""

    connections: int | None = None
    """Open connections of the server. If exceeded: a new one is closed at once."""

    http1_header_bytes: int = 64 * KIB
    """Request line and headers. If exceeded: 431."""

    http1_body_bytes: int = 2 * MIB
    """What is left of a body when its request has been answered, and is read for the next one. If exceeded: closed."""

    http1_idle_timeout_s: float = 120.0
    """Between two requests of a kept-alive connection, and between two reads of a body. If exceeded: closed."""


class ClientLimits(ConnectionLimits):
    """A client's message size limits, keep-alive and reconnect backoff. Set them as keyword arguments."""

    message_bytes: int = 2**31 - 1
    """The largest response. As in etcd's client, the default accepts any size."""

    unfinished_bytes: int = 2**32
    """The most received data that is buffered. It is generous, since the client requested it."""

    keepalive_interval_s: float | None = None
    """Ping after this long without traffic, while streams are open; None disables pings."""

    keepalive_without_streams: bool = False
    """Also ping while no stream is open."""

    keepalive_timeout_s: float = 20.0
    """The connection is lost if the ping gets no response within this time."""

    connect_timeout_s: float = 20.0
    """The timeout of one connection attempt, including the TLS handshake and the server's SETTINGS."""

    backoff_first_s: float = 0.1
    backoff_max_s: float = 3.0
    """The backoff after a failed attempt doubles up to this, with 20 % jitter."""

    waiting_calls: int = 10_000
    """The most calls that wait for a connection or for MAX_CONCURRENT_STREAMS. More fail with RESOURCE_EXHAUSTED."""
