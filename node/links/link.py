"""Credit-based flow control for the streams between a member's processes, without I/O.

A stream has one sender, one receiver and one frame kind. Its `Outlet` may send only while it has credit. Its `Inlet`
asserts that nothing was lost, duplicated or reordered, and grants credit as it consumes. So sends never block, and the
data in flight is bounded by the window plus one frame: any credit allows one frame of any size, since a frame larger
than the window could otherwise never pass.

Request streams need no credit, because the sender limits its requests in flight (`UNBOUNDED`).
"""

from typing import Final, Protocol

UNBOUNDED: Final = 1 << 62

MIB: Final = 1 << 20


PIECES_WINDOW_BYTES: Final = 1 * MIB
"""The window for large replies: about a millisecond of work, since small replies queue behind them."""

FORWARDED_WINDOW_BYTES: Final = 32 * MIB
"""The window for the leader's replies, which the raft process drops without credit. So it is not a share of memory."""


def may_hold(size_bytes: int, free_bytes: int) -> bool:
    """Whether events may wait for credit. They take only a part of the free space, so smaller ones still fit."""
    return 8 * size_bytes <= free_bytes


class Outlet:
    __slots__ = ("credit_end", "position")

    def __init__(self, credit_end: int = 0) -> None:
        self.position = 0
        self.credit_end = credit_end

    def has_credit(self) -> bool:
        return self.position < self.credit_end

    def advance(self, size_bytes: int) -> int:
        start = self.position
        assert start < self.credit_end, "a frame was sent without credit"
        self.position = start + size_bytes
        return start

    def on_credit(self, total_bytes: int) -> None:
        """The receiver allows everything before position `total_bytes`. Credit is never taken back."""
        assert total_bytes >= self.credit_end, "credit was taken back"
        self.credit_end = total_bytes


class Inlet:
    """The receiving end of a stream: asserts continuity and decides when to grant credit."""

    __slots__ = ("consumed", "credit_end", "next_credit_at", "position", "window_bytes")

    def __init__(self, window_bytes: int) -> None:
        self.window_bytes = window_bytes
        self.position = 0
        self.consumed = 0
        self.credit_end = 0
        self.next_credit_at = 0

    def accept(self, start: int, end: int) -> None:
        assert start == self.position, f"a stream between processes jumped from {self.position} to {start}"
        assert end >= start
        self.position = end

    def consume(self, size_bytes: int) -> None:
        self.consumed += size_bytes
        assert self.consumed <= self.position, "more was consumed than arrived"

    def next_credit(self) -> int | None:
        """The total credit to send now, or None while at least half a window is still open (so few frames are sent)."""
        total = self.consumed + self.window_bytes
        if self.consumed < self.next_credit_at:
            return None
        self.credit_end = total
        self.next_credit_at = self.consumed + self.window_bytes // 2 + 1
        return total


class Streams(Protocol):
    """The interface to all links of one process, implemented by `link_zmq.Links`."""

    def outlet(self, to: int, kind: int) -> Outlet: ...

    def send(self, to: int, kind: int, payload: bytes) -> None:
        """Sends one data frame. The caller must have checked that the outlet has credit."""

    def send_control(self, to: int, kind: int, payload: bytes) -> None: ...

    def open_inlet(self, sender: int, kind: int) -> None:
        """Grants the first window of a stream that this process receives."""

    def consume(self, sender: int, kind: int, size_bytes: int) -> None:
        """Marks payload bytes of a stream as processed."""
