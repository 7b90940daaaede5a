"""The gRPC transport's limits on hostile or broken peers, each with its default, reason and effect.

They are not dataclasses, whose import would take a quarter of a command-line tool's start-up time.
"""

from typing import dataclass_transform

from kvorum.base.wire.http2.frames import UNLIMITED_STREAMS

KIB = 1024
MIB = 1024 * KIB

GRPC_OVERHEAD_BYTES = 512 * KIB
"""How far a gRPC message may exceed the maximum request size before the transport rejects it (P4, G1)."""


@dataclass_transform(kw_only_default=True, frozen_default=True)
class Limits:
    """Limits with defaults, which keyword arguments override."""

    def __init__(self, **overrides: object) -> None:
        for name, value in overrides.items():
            if not hasattr(type(self), name):
                raise TypeError(f"unknown limit {name}")
            setattr(self, name, value)


class ConnectionLimits(Limits):
    header_list_bytes: int = 64 * KIB
    """The maximum size of a decoded header block, counting 32 bytes of overhead per field. A larger one fails the call
    with RESOURCE_EXHAUSTED; a larger compressed block cannot be decoded and closes the connection with
    ENHANCE_YOUR_CALM. The limit is not advertised. etcd and grpc-go allow 16 MiB, whose decoding would stall all other
    connections; nginx allows 32 KiB and C-core 16 KiB. The largest header in this API is a token of a few KiB."""

    continuation_frames: int = 32
    """The maximum number of CONTINUATION frames per header block (CVE-2024-27316 and related). 64 KiB needs 4 full
    frames. If exceeded: ENHANCE_YOUR_CALM."""

    stream_window_bytes: int = 256 * KIB
    """The first INITIAL_WINDOW_SIZE. The window also bounds the data buffered for a paused stream, and is extended
    for a larger message when its size is announced. If exceeded: FLOW_CONTROL_ERROR for the stream."""

    max_stream_window_bytes: int = 0
    """The size up to which the window grows: at a client with the round-trip time, and at a server when a stream has
    used half of it. With 0, it keeps its first size."""

    message_window_bytes: int = 1 << 30
    """The size up to which a window is extended for a large message. It bounds the data of one stream that the
    responses of others can find ahead of them."""

    throttle_bytes: int = 16 * MIB
    """Above this much buffered input, all windows shrink to `throttled_window_bytes`."""

    throttled_window_bytes: int = 256 * KIB

    connection_window_bytes: int = 16 * MIB
    """The connection's flow-control window. It is large so that streams never block each other; `unfinished_bytes`
    bounds the memory. If exceeded: FLOW_CONTROL_ERROR."""

    unfinished_bytes: int = 64 * MIB
    """The maximum inbound data buffered per connection, for incomplete messages and paused streams. Throttling keeps
    a peer below it unless it opens tens of thousands of streams. The stream that exceeds it fails with
    RESOURCE_EXHAUSTED, or with UNAVAILABLE if it is a login or a watch."""

    message_bytes: int = 2 * MIB
    """The maximum received message size, also after decompression. If exceeded: grpc-go's RESOURCE_EXHAUSTED error."""

    queued_bytes: int = 64 * MIB
    """The maximum outbound data queued per connection for flow control or the socket, excluding a server's largest
    response. If exceeded: new streams get REFUSED_STREAM, which clients retry, and reading pauses while the socket is
    full. Keep-alives, logins and health probes are not refused."""

    stream_queue_bytes: int = 32 * MIB
    """The maximum outbound data queued for a stream whose sender ignores `writable`; a single message may be larger. If
    exceeded: the stream fails with RESOURCE_EXHAUSTED."""

    high_water_bytes: int = 256 * KIB
    """A stream stops being writable when its queue exceeds this size."""

    low_water_bytes: int = 64 * KIB
    """A stream becomes writable again when its queue drops below this size."""

    turn_bytes: int = 1 * MIB
    """The maximum DATA passed to the transport per event loop iteration, so that a huge message is not copied in one
    piece and does not starve other connections."""

    unsent_bytes: int = 512 * KIB
    """The maximum unsent data in the kernel's socket buffer (TCP_NOTSENT_LOWAT). Without it, events could wait behind 4
    MiB; with it, the excess stays in the streams' queues, which are served round-robin. A lower value would split an
    event for a thousand watchers of one stream into two writes."""

    control_backlog_bytes: int = 64 * KIB
    """The maximum size of control frames (acknowledgements, resets) queued for a full socket (CVE-2019-9512, -9515),
    beside the headers of responses. If exceeded: the connection is aborted, since a GOAWAY would not arrive either."""

    control_frames_burst: int = 10_000
    """The burst limit for frames that do no useful work: SETTINGS, PING, PRIORITY, WINDOW_UPDATE, empty DATA,
    RST_STREAM of a closed stream, unknown types (CVE-2019-9511 to -9518). Each costs about a microsecond. The budget
    refills over time and with work (8 per new stream or sent message, 1 per 512 bytes of DATA sent). If exceeded:
    ENHANCE_YOUR_CALM."""

    control_frames_per_s: int = 1_000

    resets_burst: int = 2_000
    """The burst limit for streams reset prematurely, by the client (CVE-2023-44487) or because of its protocol error
    (CVE-2025-8671). nghttp2 allows 1,000, and 33 per second. Streams that got a response or were open for a second (as
    in Envoy) do not count, because clients cancel thousands of calls when a cluster stalls. If exceeded:
    ENHANCE_YOUR_CALM."""

    resets_per_s: int = 200

    backlog_resets_per_s: int = 10_000
    """After a pause of the server or the network, calls arrive together with their resets. Each second without input
    allows this many resets of calls that could have timed out in it, up to `streams_hard_limit`."""

    head_cache_entries: int = 256
    """The number of decoded header blocks cached per connection, each at most `head_cache_item_bytes`. Only a few may
    have a grpc-timeout. If exceeded: the cache is cleared."""

    head_cache_item_bytes: int = 4 * KIB


class ServerLimits(ConnectionLimits):
    stream_window_bytes: int = 65_535
    """The HTTP/2 default, as in etcd (G14). With TLS, the window has its maximum size from the start."""

    throttled_window_bytes: int = 1 * KIB
    """Enough for a message's size to be announced, and little enough for 16,000 waiting streams."""

    max_concurrent_streams: int = UNLIMITED_STREAMS
    """--max-concurrent-streams. Advertised unless it is 2^32 - 1, as etcd does. If exceeded: REFUSED_STREAM."""

    streams_hard_limit: int = 100_000
    """Streams per connection, regardless of the advertised limit; each uses about 1 KiB. If exceeded:
    REFUSED_STREAM."""

    preface_timeout_s: float = 10.0
    """From accept (and the TLS handshake) to the whole client preface, or the first HTTP/1.1 request line and
    headers. If exceeded: closed."""

    first_request_timeout_s: float = 120.0
    """From accept to the first request of an HTTP/2 connection. Clients of this API connect ahead of their first
    call, and a balancer holds spare connections. If exceeded: GOAWAY and close."""

    idle_timeout_s: float | None = None
    """A connection without streams for this long gets a graceful GOAWAY. Disabled by default, as in grpc-go."""

    max_age_s: float | None = None
    """--max-connection-age: an HTTP/2 connection is retired at this age, give or take a tenth."""

    keepalive_min_time_s: float | None = 5.0
    """--grpc-keepalive-min-time: the minimum interval between a client's pings (2 hours if it has no streams). The
    third early ping gets GOAWAY ENHANCE_YOUR_CALM `too_many_pings`. With None, pings are ordinary control frames, as on
    etcd's TLS client URLs, where Go's HTTP server handles them."""

    keepalive_interval_s: float = 7200.0
    """--grpc-keepalive-interval: the idle time after which the server pings."""

    keepalive_timeout_s: float = 20.0
    """--grpc-keepalive-timeout: the time to wait for any data after a ping. If exceeded: closed."""

    connections: int | None = None
    """Open connections per server. If exceeded: new connections are closed immediately."""

    http1_header_bytes: int = 64 * KIB
    """Request line and headers. If exceeded: 431."""

    http1_body_bytes: int = 2 * MIB
    """Unread body bytes that are discarded after the response, to reuse the connection. If exceeded: closed."""

    http1_idle_timeout_s: float = 120.0
    """Between two requests of a kept-alive connection, and between two reads of a body. If exceeded: closed."""


class ClientLimits(ConnectionLimits):
    """A client's message size limits, keep-alive and reconnect backoff. Set them as keyword arguments."""

    message_bytes: int = 2**31 - 1
    """The largest response. As in etcd's client, the default accepts any size."""

    max_stream_window_bytes: int = 16 * MIB
    """The size up to which `stream_window_bytes` grows with the round-trip time, as in etcd's client."""

    unfinished_bytes: int = 2**32
    """The most received data that is buffered. It is generous, since the client requested it."""

    keepalive_interval_s: float | None = None
    """Ping after this long without traffic, while streams are open; None disables pings."""

    keepalive_without_streams: bool = False
    """Also ping while no stream is open."""

    keepalive_timeout_s: float = 20.0
    """The connection is lost if nothing is received for this long after the ping."""

    connect_timeout_s: float = 20.0
    """The timeout of one connection attempt, including the TLS handshake and the server's SETTINGS."""

    backoff_first_s: float = 0.1
    backoff_max_s: float = 3.0
    """The backoff after a failed attempt doubles up to this, with 20 % jitter."""

    is_relay: bool = False
    """Whether the connection carries the calls of many clients. A kvorum server then never stops reading it."""

    waiting_calls: int = 10_000
    """The most calls that wait for a connection or for MAX_CONCURRENT_STREAMS. More fail with RESOURCE_EXHAUSTED."""
