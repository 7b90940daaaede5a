"""Creates gRPC channels to peer URLs, including TLS, for any process of the member."""

from __future__ import annotations

import ssl
from typing import Final

from kvorum.base.net.urls import parse_url
from kvorum.base.wire.client import Channel
from kvorum.base.wire.limits import MIB, ClientLimits
from kvorum.node.config import PeerTls
from kvorum.node.raft.proposals import MAX_QUEUED_BYTES
from kvorum.node.tls import client_context

CONNECT_TIMEOUT_S: Final = 3.0
"""Timeout per attempt: allows three intercontinental round trips for TLS."""

UNSENT_BYTES: Final = 128 * 1024
"""Limit on unsent data in the kernel. The default of up to 4 MiB would delay heartbeats by over 3 s at 10 Mbit/s. The
rest waits in per-stream queues that are served round-robin."""

MESSAGE_BYTES: Final = 128 * MIB
"""The largest message between members. A batch holds about 1 MiB unless it is one request, which may be as large as the
largest --max-request-bytes of any member."""

PEER_CLIENT_LIMITS: Final = ClientLimits(
    message_bytes=64 * 1024,  # the peer sends only responses
    unfinished_bytes=MIB,
    stream_queue_bytes=MAX_QUEUED_BYTES + 2 * MESSAGE_BYTES,  # never reached: `Peer` drops batches first
    queued_bytes=2 * MAX_QUEUED_BYTES,  # never reached: above it a probe would wait, and close a healthy connection
    connect_timeout_s=CONNECT_TIMEOUT_S,
    backoff_first_s=0.0,  # the caller controls retries
    backoff_max_s=0.0,
    waiting_calls=64,
    unsent_bytes=UNSENT_BYTES,
)


def peer_channel(
    url: str, tls: PeerTls | None, limits: ClientLimits = PEER_CLIENT_LIMITS, context: ssl.SSLContext | None = None
) -> Channel:
    """A channel to a peer URL (http, https, unix, unixs), which connects on its first call.

    `context` is a reusable SSL context for `tls` (`kvorum.node.tls.client_context`).

    Raises ValueError if the URL is invalid or needs `tls`, and OSError for unusable TLS files. A rejected certificate
    fails calls with UNAVAILABLE, like a refused connection.
    """
    parsed = parse_url(url)
    address = f"unix:{parsed.socket_path}" if parsed.is_unix else parsed.host
    if not parsed.is_secure:
        context = None
    elif tls is None:
        raise ValueError(f"{url} needs certificates (--peer-cert-file, --peer-key-file)")
    elif context is None:
        context = client_context(tls)
    return Channel(address, tls=context, limits=limits, local_host=tls.local_host if tls is not None else "")
