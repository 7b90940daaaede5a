"""HTTP/2 flood protection: budgets for a peer's control frames and stream resets, refilled by useful work and time."""

from typing import Final, Protocol

from kvorum.base.wire.http2.frames import ErrorCode, ProtocolViolation
from kvorum.base.wire.limits import ConnectionLimits

_WORK_PER_STREAM: Final = 8  # control frames allowed per new stream
_WORK_PER_WRITE: Final = 8  # per sent message: grpcio responds to each with two WINDOW_UPDATEs and a PING
_WORK_BYTES: Final = 512  # bytes of sent DATA that allow one control frame
_LATE_PER_STREAM: Final = 3  # a response's headers, data and trailers may all cross its reset
_MAX_LATE_FRAMES: Final = 300_000
_MAX_RESET_IDS: Final = 1024


class Work(Protocol):
    """The useful work of a connection up to the time `now`."""

    now: float
    sent_writes: int

    @property
    def last_stream_id(self) -> int: ...

    @property
    def sent_data_bytes(self) -> int: ...


class FloodBudgets:
    """The `charge_` methods raise ProtocolViolation when their budget is exhausted."""

    __slots__ = (
        "_backlog_resets",
        "_backlog_s",
        "_control_budget",
        "_control_credited",
        "_control_time",
        "_late_frames",
        "_limits",
        "_recent_id",
        "_reset_budget",
        "_reset_time",
        "aged_id",
        "is_trusted",
        "reset_ids",
    )

    def __init__(self, limits: ConnectionLimits, now: float) -> None:
        self._limits = limits
        self._control_budget = limits.control_frames_burst
        self._control_credited = self._late_frames = 0
        self._reset_budget: float = limits.resets_burst
        self._control_time = self._reset_time = now
        self._backlog_resets = self._backlog_s = 0.0
        """The resets that a gap in the input still excuses, and the length of that gap."""
        self._recent_id = self.aged_id = 0
        """The highest stream ids at the last two ticks. Streams up to the older one have been open for a second."""
        self.is_trusted = False
        """A proxy relays its clients' resets: one tenant must not be able to close its connection."""
        self.reset_ids: dict[int, None] = {}
        """The latest streams that this side has reset. Their late frames are charged, but are not protocol errors."""

    def charge_control_frames(self, cost: int, work: Work) -> None:
        self._control_budget -= cost
        if self._control_budget >= 0:
            return
        credited = (
            (work.last_stream_id + 1) // 2 * _WORK_PER_STREAM
            + work.sent_writes * _WORK_PER_WRITE
            + work.sent_data_bytes // _WORK_BYTES
        )
        earned = credited - self._control_credited
        earned += int((work.now - self._control_time) * self._limits.control_frames_per_s)
        self._control_credited = credited
        self._control_time = work.now
        self._control_budget = min(self._control_budget + earned, self._limits.control_frames_burst)
        if self._control_budget < 0:
            raise ProtocolViolation(ErrorCode.ENHANCE_YOUR_CALM, "too many control frames")

    def charge_late_frame(self, work: Work) -> None:
        """For a closed stream. Far more calls than a burst can time out at once, and both sides then close each."""
        allowed = (work.last_stream_id + 1) // 2 * _LATE_PER_STREAM
        if self._late_frames < allowed:
            self._late_frames = max(self._late_frames, allowed - _MAX_LATE_FRAMES) + 1
        else:
            self.charge_control_frames(1, work)

    def charge_reset(self, now: float) -> None:
        earned = (now - self._reset_time) * self._limits.resets_per_s
        self._reset_time = now
        self._reset_budget = min(self._reset_budget + earned, self._limits.resets_burst) - 1
        if self._reset_budget < 0:
            raise ProtocolViolation(ErrorCode.ENHANCE_YOUR_CALM, "too many resets")

    def charge_cancellation(self, stream_id: int, min_age_s: float, now: float) -> None:
        """Charges the reset of a call that seems younger than `min_age_s`, unless that time may have passed unread."""
        if self.is_trusted or stream_id <= self.aged_id:
            return
        if self._backlog_resets >= 1 and self._backlog_s >= min_age_s:
            self._backlog_resets -= 1
        else:
            self.charge_reset(now)

    def on_input_gap(self, gap_s: float, max_streams: int) -> None:
        resets = min(gap_s * self._limits.backlog_resets_per_s, max_streams)
        if resets >= self._backlog_resets:
            self._backlog_resets, self._backlog_s = resets, gap_s

    def tick(self, last_stream_id: int) -> None:
        self.aged_id, self._recent_id = self._recent_id, last_stream_id

    def remember_reset(self, stream_id: int) -> None:
        self.reset_ids[stream_id] = None
        if len(self.reset_ids) > _MAX_RESET_IDS:
            del self.reset_ids[next(iter(self.reset_ids))]
