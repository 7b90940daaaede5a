"""Shrinks the sizes at which watches and lists change their path to about 1/64, so that 150 kB stand for 10 MB."""

from __future__ import annotations

from random import Random
from typing import Any

from kvorum.base.runtime.memory import shares
from kvorum.base.tenancy.time_slices import SLICE_S, TimeShare
from kvorum.base.wire import server
from kvorum.base.wire.grpc import client_connection, server_connection, stepped_writes
from kvorum.base.wire.limits import ConnectionLimits
from kvorum.node.apply import event_feed
from kvorum.node.front.watch import deliveries, registrations, shared_streams
from kvorum.node.front.watch import stream as front_stream
from kvorum.node.watch import large, registry
from kvorum.proxy.forward import pools
from kvorum.proxy.lease import encoding
from kvorum.proxy.settings import dialing
from kvorum.proxy.watch import buffer, group, hub, oversized, progress, requests, session, stream, upstream_stream
from kvorum.server.watch import stream as base_stream


def _charge_a_whole_slice(share: TimeShare, _started: float) -> None:
    """Simulated work takes no time, so otherwise nothing would ever happen between its steps."""
    share._used_s = SLICE_S


_CHOICES: tuple[tuple[tuple[Any, ...], str, tuple[Any, ...]], ...] = (
    ((shares,), "events", (128 << 10, 256 << 10, 256 << 10, 1024 << 10)),
    ((shares,), "recent_events", (32 << 10, 256 << 10)),
    ((ConnectionLimits,), "stream_window_bytes", (32 << 10,)),
    ((ConnectionLimits,), "high_water_bytes", (16 << 10,)),
    ((ConnectionLimits,), "low_water_bytes", (4 << 10,)),
    ((client_connection,), "PIECEWISE_BYTES", (32 << 10,)),
    ((event_feed,), "PART_BYTES", (16 << 10,)),
    ((event_feed,), "PINNED_BYTES", (64 << 10,)),
    ((large, registry), "SLICE_BYTES", (16 << 10,)),
    ((registry,), "SLICE_EVENTS", (2, 2048)),
    ((deliveries,), "READ_AHEAD_BYTES", (96 << 10,)),
    ((oversized,), "MIN_OVERSIZED_BYTES", (64 << 10,)),
    ((buffer,), "MAX_BUFFER_BYTES", (64 << 10,)),
    ((dialing, oversized, pools), "WINDOW_BYTES", (32 << 10,)),
    ((dialing,), "SHARED_WINDOW_BYTES", (32 << 10,)),
    ((session,), "BUSY_BYTES", (16 << 10, 64 << 10)),
    ((hub,), "RETAIN_S", (0.5, 0.5, 15.0)),
    ((hub,), "MAX_SESSION_WATCHES", (1, 3, 2048)),
    ((front_stream,), "MIN_ANNOUNCED_WATCHES", (1,)),
    ((base_stream, hub, progress, stream, upstream_stream), "STEP_WATCHES", (1, 2, 256)),
    ((progress,), "SURVEY_WATCHES", (1, 2048)),
    ((TimeShare,), "charge", (TimeShare.charge, _charge_a_whole_slice)),
    ((deliveries, shared_streams), "SMALL_BYTES", (1 << 10,)),
    ((shared_streams,), "BUSY_BYTES", (4 << 10, 32 << 10)),
    ((shared_streams,), "LARGE_BYTES", (64 << 10,)),
    ((registrations,), "MAX_QUEUED_BYTES", (128 << 10,)),
    ((session,), "QUIET_S", (0.5, 3.0)),
    ((encoding,), "MIN_BATCH_RENEWALS", (1, 1, 2)),  # few of a simulation's renewals coincide
    ((hub,), "MAX_GROUP_WATCHES", (2, 1024, 1024)),  # small groups hide the faults of shared watches
    ((requests,), "STEP_RESPONSES", (1, 2, 64)),
    ((server, stepped_writes), "STEP_CONNECTIONS", (1, 16)),
    ((server_connection,), "STEP_STREAMS", (1, 64)),
    ((group,), "STEP_REPLAYS", (0, 8)),
)
"""The objects that have a constant, its name, and the values to choose from. Add new ones at the end, so that
each seed keeps its other values."""


def small_limits(random: Random) -> list[tuple[Any, str, Any]]:
    """Each object, the name of its constant, and the value for one run."""
    chosen = [(targets, name, random.choice(values)) for targets, name, values in _CHOICES]
    return [(target, name, value) for targets, name, value in chosen for target in targets]
