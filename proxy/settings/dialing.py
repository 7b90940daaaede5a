"""The options of the proxy's connections to members."""

from typing import Final

from kvorum.base.runtime.memory import MIB, UNLIMITED, shares
from kvorum.base.telemetry.log import Logger
from kvorum.base.upstream.upstream import DialOptions
from kvorum.base.wire.limits import ClientLimits
from kvorum.proxy.settings.config import ProxyConfig, UpstreamTls
from kvorum.proxy.settings.tls import reloading_upstream_context

CONNECT_TIMEOUT_S: Final = 5.0
BACKOFF_MAX_S: Final = 1.0
"""The proxy is close to the members and serves many clients, so it reconnects sooner than a client would."""

WINDOW_BYTES: Final = 1 * MIB
"""The part of a large message that a member may send ahead of the client, unless a long link needs more."""

SHARED_WINDOW_BYTES: Final = 512 << 10
"""A keyspace's response arrives this much per round trip. Those of others wait behind it, for a few milliseconds."""


def dial_options(
    config: ProxyConfig, logger: Logger, files: UpstreamTls | None = None, *, is_shared: bool = False
) -> DialOptions:
    """`files` replaces the TLS flags. `is_shared`: the connection carries the calls of several keyspaces."""
    files = files or config.upstream_tls
    max_window_bytes = min(ClientLimits.max_stream_window_bytes, shares.upstream_input // 2)
    limits = ClientLimits(
        message_bytes=config.max_recv_bytes,
        keepalive_interval_s=config.keepalive.dial_time_s,
        keepalive_timeout_s=config.keepalive.dial_timeout_s,
        keepalive_without_streams=config.keepalive.permit_without_stream,
        connect_timeout_s=CONNECT_TIMEOUT_S,
        backoff_max_s=BACKOFF_MAX_S,
        waiting_calls=UNLIMITED,  # The pool is charged for them, and its limit spares releases and logins.
        max_stream_window_bytes=SHARED_WINDOW_BYTES if is_shared else max_window_bytes,
        message_window_bytes=SHARED_WINDOW_BYTES if is_shared else WINDOW_BYTES,
        throttle_bytes=shares.upstream_input // 2,
        is_relay=True,
    )
    tls = reloading_upstream_context(files, logger)
    return DialOptions(limits, tls if files.is_enabled else None, tls)
