"""Shrinks the product's limits, so that short runs reach them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from typing import Any

from kvorum.base.runtime.memory import shares
from kvorum.node.apply import read_index
from kvorum.node.apply.keyspaces import purge
from kvorum.node.apply.machine import lessor, named, state_machine
from kvorum.node.apply.maintenance import auto_compaction
from kvorum.node.apply.mvcc import engine, migration
from kvorum.node.apply.reads import pieces, sliced
from kvorum.node.apply.v2 import machine as v2_machine
from kvorum.node.apply.v2 import tree, window
from kvorum.node.apply.writes import flusher
from kvorum.node.front.dispatch import proposals as front_proposals
from kvorum.node.front.services import lease
from kvorum.node.links import inbox
from kvorum.node.raft import delivery, proposals, proposer, start, writer
from kvorum.node.watch import catchup, registry
from kvorum.server.watch import stream as watch_stream
from tests.sim.host import ObservedNamedStore

_CHOICES: tuple[tuple[Any, str, tuple[Any, ...]], ...] = (
    (inbox, "DATAGRAM_BYTES", (150, 32 << 10)),
    (flusher, "FLUSH_REQUESTS", (5, 40, 10_000)),
    (state_machine, "SLICE_BYTES", (150, 2_000, 24 << 10)),
    (sliced, "SLICE_ROWS", (2, 1000)),
    (delivery, "SEND_BYTES", (500, 1 << 20)),
    (start, "MAX_MESSAGE_BYTES", (1_000, 1 << 20)),
    (start, "MAX_INFLIGHT_MESSAGES", (2, 256)),
    (writer, "FAST_SYNC_S", (0.0, 0.001, 1.0)),
    (proposals, "ENTRY_BYTES", (300, 1 << 20)),
    (registry, "SLICE_BYTES", (200, 1 << 20)),
    (registry, "MAX_REVISIONS", (3, 1000)),
    (catchup, "MAX_HITS", (4, 8192)),
    (shares, "recent_events", (1_000, 20_000, 16 << 20)),
    (shares, "events", (300, 800, 64 << 20)),
    (shares, "lists", (300, 32 << 20)),
    (registry, "LINGER_S", (0.5, 10.0)),
    (front_proposals, "MAX_PROPOSALS", (3, 20_000)),
    (front_proposals, "MAX_PROPOSAL_BYTES", (600, 64 << 20)),
    (proposer, "MAX_BACKLOG_BYTES", (2_000, 64 << 20)),
    (proposals, "MAX_QUEUED_BYTES", (500, 1 << 30)),
    (proposals, "STEP_BYTES", (200, 16 << 20)),
    (proposer, "MAX_UNCOMMITTED_BYTES", (500, 64 << 20)),
    (read_index, "MAX_WAITING", (2, 200_000)),
    (watch_stream, "MAX_PENDING", (2, 128)),
    (auto_compaction, "REVISION_INTERVAL_S", (2.0,)),
)
"""A module, one of its constants, and the values to choose from."""

_V2_CHOICES: tuple[tuple[Any, str, tuple[Any, ...]], ...] = (
    (window, "WINDOW_INDEXES", (20, 1000)),
    (tree, "SWEEP_COST", (tree.DIRECTORY_COST + 1, 1 << 20)),
    (v2_machine, "SMALL_ROWS", (2, 1000)),
)

_FIXED: tuple[tuple[Any, str, Any], ...] = (
    (lessor, "CHECKPOINT_INTERVAL_S", 0.5),
    (engine, "LARGE_VALUE_BYTES", 20),
    (lease, "MIN_HOLD_STREAMS", 1),
    (lease, "MIN_PERIOD_S", 0.3),
    (sliced, "LARGE_REPLY_BYTES", 200),
    (pieces, "LARGE_REPLY_BYTES", 200),
    (pieces, "MIN_PIECE_BYTES", 40),
    (purge, "RETRY_S", 0.5),
    (migration, "SLICE_BYTES", 200),
    (named, "NamedStore", ObservedNamedStore),
)
"""The same in every run."""


@contextmanager
def small_limits(random: Random, *, fast_syncs: bool = False, v2: bool = False, paced: bool = False) -> Iterator[None]:
    """Sets random limits for the duration of the block. With `fast_syncs` the paths for fast disks stay enabled.
    With `paced`, each slice of a catch-up waits for its front."""
    choices = (*_CHOICES, *(_V2_CHOICES if v2 else ()))
    fixed = (*_FIXED, *([(catchup, "PACED_BYTES", 1)] if paced else ()))
    originals = [(module, name, getattr(module, name)) for module, name, _ in (*choices, *fixed)]
    try:
        for module, name, values in choices:
            setattr(module, name, random.choice(values[1:] if fast_syncs and name == "FAST_SYNC_S" else values))
        for module, name, value in fixed:
            setattr(module, name, value)
        yield
    finally:
        for module, name, value in originals:
            setattr(module, name, value)
