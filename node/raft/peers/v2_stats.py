"""The statistics of /v2/stats/self and /v2/stats/leader. They are collected only with --enable-v2."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Sequence
from math import sqrt
from typing import Any, Final

from kvorum.node.raft.core import Message, MessageType
from kvorum.node.raft.core.messages import payload_bytes
from kvorum.node.raft.peers.codec import ENTRY_BYTES, MESSAGE_BYTES

RATE_SAMPLES: Final = 200
RATE_IDLE_S: Final = 1.0
"""Rates cover this many of the latest appends, and are omitted after this long without one."""


class _AppendStats:
    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._count = 0
        self._latest: deque[tuple[float, int]] = deque(maxlen=RATE_SAMPLES)

    def add(self, messages: Sequence[Message]) -> int:
        """Counts the appends among these messages, and returns their number."""
        before = self._count
        for message in messages:
            if message.type is MessageType.APP:
                entries = message.entries
                self._count += 1
                self._latest.append((self._now(), MESSAGE_BYTES + ENTRY_BYTES * len(entries) + payload_bytes(entries)))
        return self._count - before

    def report(self, prefix: str) -> dict[str, float]:
        stats: dict[str, float] = {f"{prefix}AppendRequestCnt": self._count}
        latest, now = self._latest, self._now()
        if latest and now - latest[-1][0] <= RATE_IDLE_S and (span_s := now - latest[0][0]) > 0:
            stats[f"{prefix}PkgRate"] = len(latest) / span_s
            stats[f"{prefix}BandwidthRate"] = sum(size for _, size in latest) / span_s
        return stats


class _FollowerStats:
    """The appends sent to one peer, and the round trips of its probes in milliseconds."""

    def __init__(self) -> None:
        self.counts = {"fail": 0, "success": 0}
        self._samples = 0
        self._current = self._mean = self._squares = self._minimum = self._maximum = 0.0

    def observe(self, latency_ms: float) -> None:
        self._minimum = min(self._minimum, latency_ms) if self._samples else latency_ms
        self._maximum = max(self._maximum, latency_ms)
        self._current = latency_ms
        self._samples += 1
        delta = latency_ms - self._mean  # Welford's method
        self._mean += delta / self._samples
        self._squares += delta * (latency_ms - self._mean)

    def report(self) -> dict[str, Any]:
        latency = {
            "current": self._current,
            "average": self._mean,
            "standardDeviation": sqrt(self._squares / max(self._samples, 1)),
            "minimum": self._minimum,
            "maximum": self._maximum,
        }
        return {"latency": latency, "counts": self.counts}


class V2Stats:
    """The peer traffic of one generation. `now` is monotonic, and `started_ns` is the wall clock at its start."""

    def __init__(self, now: Callable[[], float], started_ns: int) -> None:
        self._started_ns = started_ns
        self._started_at = now()
        self._sent = _AppendStats(now)
        self.received = _AppendStats(now)
        self._followers: defaultdict[int, _FollowerStats] = defaultdict(_FollowerStats)

    def on_sent(self, member: int, messages: Sequence[Message], *, dropped: bool) -> None:
        if count := self._sent.add(messages):
            self._followers[member].counts["fail" if dropped else "success"] += count

    def on_round_trip(self, member: int, round_trip_s: float) -> None:
        self._followers[member].observe(round_trip_s * 1000)

    def remove_peer(self, member: int) -> None:
        self._followers.pop(member, None)

    def report(self, peers: Collection[int], leader_since: float) -> dict[str, Any]:
        """The part of raft's state report. `leader_since` is when this member learned of its latest leader."""
        return {
            "started_ns": self._started_ns,
            "leader_since_ns": self._started_ns + int(max(leader_since - self._started_at, 0) * 1e9),
            "appends": self.received.report("recv") | self._sent.report("send"),
            "followers": {f"{member:x}": self._followers[member].report() for member in sorted(peers)},
        }
