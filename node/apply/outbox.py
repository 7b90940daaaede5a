"""Buffers the apply process's replies and sends one frame per front and loop iteration, subject to credit.

Fronts limit their requests in flight, which bounds the buffer. Without credit, replies wait and that front's new reads
are not executed (`open`), because their replies may be large.
"""

from __future__ import annotations

from collections.abc import Callable

from kvorum.node.links.frames import Kind, Process
from kvorum.node.links.link import Outlet
from kvorum.node.links.requests import MORE, PIECE, REPLY

Reader = int | bytes
"""The requester: a local front, or the FORWARD header of another member's front, reached through raft."""


class Outbox:
    """Queues of packed replies by reader. `outlet(process, kind)` and `send(process, kind, payload)` use the links."""

    def __init__(self, outlet: Callable[[int, int], Outlet], send: Callable[[int, int, bytes], None]) -> None:
        self._outlet = outlet
        self._send = send
        self._waiting: dict[int, list[bytes]] = {}
        self._forwarded: dict[bytes, list[bytes]] = {}
        self._unsent = False

    def open(self, reader: Reader) -> bool:
        """Whether replies can be sent to this reader now. Any credit suffices to send the whole queue as one frame.

        Remote fronts are limited only by the requests that raft accepts from them.
        """
        return isinstance(reader, bytes) or self._outlet(reader, Kind.REPLIES).open()

    def add(self, reader: Reader, replies: list[bytes]) -> None:
        """Queues packed replies (`REPLY`) in order."""
        if not replies:
            return
        self._unsent = True
        if isinstance(reader, bytes):
            self._forwarded.setdefault(reader, []).extend(replies)
        else:
            self._waiting.setdefault(reader, []).extend(replies)

    def reply(self, reader: Reader, sequence: int, body: bytes) -> None:
        """Queues the final reply to a successful request."""
        self.add(reader, [REPLY.pack(sequence, len(body), 0) + body])

    def part(self, reader: Reader, sequence: int, body: bytes) -> None:
        """Queues a partial reply; more follow."""
        self.add(reader, [REPLY.pack(sequence, len(body), MORE) + body])

    def takes_pieces(self, front: int) -> bool:
        """Whether a piece of a large reply may be sent now."""
        return self._outlet(front, Kind.PIECES).open()

    def piece(self, front: int, sequence: int, size_bytes: int, at: int, piece: bytes) -> None:
        """Sends a piece of a reply of this size, in order."""
        self._send(front, Kind.PIECES, PIECE.pack(sequence, size_bytes, at) + piece)

    def fail(self, reader: Reader, sequence: int, code: int, text: str) -> None:
        """Queues a failure: a gRPC status or ELSEWHERE."""
        body = text.encode()
        self.add(reader, [REPLY.pack(sequence, len(body), code) + body])

    def flush(self) -> None:
        """Sends the queues that have credit."""
        if not self._unsent:
            return
        self._unsent = False
        for front, replies in self._waiting.items():
            if replies:
                if self._outlet(front, Kind.REPLIES).open():
                    self._send(front, Kind.REPLIES, b"".join(replies))
                    replies.clear()
                else:
                    self._unsent = True
        if self._forwarded:
            for header, replies in self._forwarded.items():
                self._send(Process.RAFT, Kind.FORWARD_REPLIES, header + b"".join(replies))
            self._forwarded.clear()
