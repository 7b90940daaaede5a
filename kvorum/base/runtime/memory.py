"""Divides a server's memory limit (--memory-limit) into shares, from one table for members and one for proxies.

Each share bounds one kind of buffer or cache. It lies between its minimum and its full size, at the same point for all
but the memtables. Without a limit, every share has its full size, and those that grow with stored state are unlimited.

The share `clients` is the pool for everything that clients make a process hold (`kvorum/base/wire/admission`). It is
larger than what the others leave, because no load fills them all, and no client may be rejected while memory is free.

Memory belongs to the process, so `shares` is a global. A server sets it once, before it serves. Limits that decide
stored rows or the result of a log entry are never shares, because members may differ in memory.
"""

import os
from collections.abc import Mapping
from typing import Final, NamedTuple

from kvorum.base.runtime.cgroups import read_limits
from kvorum.base.sizes import parse_size
from kvorum.base.telemetry.log_interface import Log

MIB: Final = 1 << 20
UNLIMITED: Final = 1 << 62

CGROUP_MARGIN: Final = 0.1
"""The part of a cgroup's limit that is left to the kernel, which charges it for its tables and dirty pages."""

CLIENTS_PART: Final = 0.75
"""The clients' part of a limit, after the processes' code. Without a limit, they get half of the machine's memory."""

_NO_CGROUP_LIMIT: Final = 1 << 60  # cgroup v1 shows a number near 2^63

FLAG_HELP: Final = (
    "Memory limit for all of the server's processes, such as 1GiB. If empty, 90% of the cgroup's limit; 0 disables."
)


class Share(NamedTuple):
    name: str
    holders: tuple[str, ...]
    """The processes that each get it. One that is listed twice has two such buffers."""
    min_mib: int
    full_mib: int
    surplus: float = 0.0
    """Its part of the memory that remains when all shares are full. If it has one, only a limit bounds it."""
    growth: float = 1.0
    """How many times as fast as the others it grows with the limit, up to its full size."""


class Table(NamedTuple):
    code_mib: Mapping[str, int]
    """What each process needs beside its shares: code, the buffers of its links, and one large message in transit."""
    margin_mib: int
    """Left out of the calculation of each pool, for its process's caches and for holes in its heap."""
    shares: tuple[Share, ...]


MEMBER: Final = Table(
    {"supervisor": 20, "front": 28, "raft": 64, "apply": 40, "watch": 10},
    40,
    (
        Share("clients", ("front",), 84, 1760, 9 / 16),
        Share("log_cache", ("raft",), 4, 64),
        # Writes stall if one memtable fills before the other is flushed, which takes several syncs on a slow disk. So
        # a member with one front has their full size in a container of 1 GiB.
        Share("write_buffer", ("apply", "apply"), 16, 32, growth=6),
        Share("block_cache", ("apply",), 4, 32),
        Share("row_cache", ("apply", "apply"), 2, 32),
        Share("lists", ("apply", "apply"), 4, 32),
        # No memory is set aside for it, which would shrink all other shares for a read that is rare and brief.
        Share("whole_response", (), 20, 1024, 1 / 4),
        Share("changed_keys", ("apply",), 4, 64),
        Share("parked", ("apply",), 8, 128),
        Share("tokens", ("apply",), 4, 200, 1 / 16),
        Share("stored_state", ("apply",), 16, 256, 1 / 4),
        Share("events", ("front", "apply", "watch"), 4, 64),
        Share("recent_events", ("watch", "watch", "watch"), 2, 16),
        Share("link", ("front", "front", "apply", "watch"), 2, 32),
        Share("audit", ("front audit", "apply audit"), 4, 80),
        Share("free_heap", ("front", "raft", "apply", "watch"), 6, 64),
    ),
)

PROXY: Final = Table(
    {"supervisor": 16, "worker": 36},
    23,
    (
        Share("clients", ("worker",), 84, 1760, 9 / 16),
        Share("upstream_input", ("worker",), 8, 64),
        Share("whole_response", ("worker",), 8, 256, 1 / 4),
        Share("range_cache", ("worker",), 4, 64),
        Share("lists", ("worker",), 8, 64),
        Share("events", ("worker",), 4, 64),
        Share("audit", ("worker audit",), 4, 80),
        Share("free_heap", ("worker",), 6, 64),
    ),
)


class Shares:
    """The size of each share in one process, in bytes."""

    limit_bytes: int
    """Of the whole server; 0 if there is none."""

    clients: int
    log_cache: int  # recent Raft entries
    write_buffer: int  # a RocksDB memtable
    block_cache: int  # RocksDB's blocks
    row_cache: int  # recently used keys
    lists: int  # list responses that are shared or wait for their clients
    whole_response: int  # a response that cannot be sent in pieces
    changed_keys: int  # the keys that have changed during paged lists
    parked: int  # parked requests
    tokens: int  # simple tokens
    stored_state: int  # the index of keys, and leases
    events: int  # events on their way to watchers
    recent_events: int  # history for watches that are slightly behind
    link: int  # frames between the processes
    audit: int  # audit records that wait for the disk
    free_heap: int  # freed memory that is kept for reuse
    upstream_input: int  # responses that are arriving from members
    range_cache: int  # a proxy's cached ranges

    def use(self, sizes: Mapping[str, int], limit_bytes: int = 0) -> None:
        self.limit_bytes = limit_bytes
        for name, size_bytes in sizes.items():
            setattr(self, name, size_bytes)


class MemoryPlan:
    """The division of memory for one server. `processes` has the number of each holder in the table."""

    def __init__(self, table: Table, processes: Mapping[str, int]) -> None:
        self._counts = {share: sum(processes[name] for name in share.holders) for share in table.shares}
        code_mib = sum(size * processes[name] for name, size in table.code_mib.items())
        self._pools = self._counts[table.shares[0]]
        self._set_aside_bytes = MIB * (code_mib + table.margin_mib * self._pools)
        self.min_bytes = MIB * (code_mib + sum(share.min_mib * count for share, count in self._counts.items()))
        self.full_bytes = MIB * (code_mib + sum(share.full_mib * count for share, count in self._counts.items()))

    def sizes(self, limit_bytes: int) -> dict[str, int]:
        """The shares by name. A limit of 0 is none."""
        if not limit_bytes:
            sizes = {share.name: UNLIMITED if share.surplus else share.full_mib * MIB for share in self._counts}
            return sizes | {"clients": os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // (2 * self._pools)}
        fraction = min(1.0, max(0, limit_bytes - self.min_bytes) / (self.full_bytes - self.min_bytes))
        surplus_bytes = max(0, limit_bytes - self.full_bytes)
        sizes = {}
        for share, count in self._counts.items():
            scaled_mib = share.min_mib + min(1.0, fraction * share.growth) * (share.full_mib - share.min_mib)
            sizes[share.name] = int(scaled_mib * MIB + surplus_bytes * share.surplus / max(1, count))
        pool_bytes = int(CLIENTS_PART * (max(limit_bytes, self.min_bytes) - self._set_aside_bytes) / self._pools)
        return sizes | {"clients": max(sizes["clients"], pool_bytes)}

    def parse_limit(self, text: str) -> int | None:
        """The value of --memory-limit; None if it is to be detected. Raises ValueError with the message."""
        try:
            limit_bytes = parse_size(text) if text else None
        except ValueError as error:
            raise ValueError(f"--memory-limit {error}") from None
        if limit_bytes and limit_bytes < self.min_bytes:
            raise ValueError(f"--memory-limit must be at least {self.min_bytes // MIB}MiB, or 0 (set to {text})")
        return limit_bytes

    def activate(self, limit_bytes: int | None, log: Log) -> int:
        """Sets `shares` for this process and those that it forks, and logs them. Returns the limit.

        The kernel enforces the cgroup's limit whatever the flag says, so that one holds if it is lower.
        """
        source = "--memory-limit"
        cgroup_bytes = cgroup_limit_bytes()
        if limit_bytes and 0 < cgroup_bytes < limit_bytes:
            log.warn(
                "--memory-limit is above the cgroup's limit, which holds instead",
                flag_mib=limit_bytes // MIB,
                cgroup_mib=cgroup_bytes // MIB,
            )
            limit_bytes = None
        if limit_bytes is None:
            source = "cgroup"
            limit_bytes = int(cgroup_bytes * (1 - CGROUP_MARGIN))
        sizes = self.sizes(limit_bytes)
        shares.use(sizes, limit_bytes)
        if 0 < limit_bytes < self.min_bytes:
            log.warn(
                "the cgroup's memory limit is too small; the server may be killed under load",
                limit_mib=limit_bytes // MIB,
                minimum_mib=self.min_bytes // MIB,
            )
        log.info(
            "memory shares",
            limit_mib=limit_bytes // MIB or "none",
            source=source,
            shares_mib={name: "unlimited" if size == UNLIMITED else size // MIB for name, size in sizes.items()},
        )
        return limit_bytes


def member_plan(fronts: int = 1, *, has_audit: bool = False) -> MemoryPlan:
    audited = {"front audit": fronts * has_audit, "apply audit": int(has_audit)}
    return MemoryPlan(MEMBER, {"supervisor": 1, "front": fronts, "raft": 1, "apply": 1, "watch": 1, **audited})


def proxy_plan(workers: int = 1, *, has_audit: bool = False) -> MemoryPlan:
    return MemoryPlan(PROXY, {"supervisor": int(workers > 1), "worker": workers, "worker audit": workers * has_audit})


def cgroup_limit_bytes() -> int:
    """The lowest limit of this process's cgroup and its ancestors; 0 if there is none. Above `memory.high`, the kernel
    stalls a process instead of killing it, which is no better for a server."""
    limits = [
        *read_limits("memory", ["memory.max"], ["memory.limit_in_bytes"]),
        *read_limits("memory", ["memory.high"], ["memory.stat:hierarchical_memory_limit"]),
    ]
    return min((numbers[0] for numbers in limits if numbers[0] < _NO_CGROUP_LIMIT), default=0)


shares: Final = Shares()
shares.use(proxy_plan().sizes(0) | member_plan().sizes(0))
