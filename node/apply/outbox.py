"""Buffers the apply process's replies and sends one frame per front and loop iteration, subject to credit.

Fronts limit their requests in flight, which bounds the buffer. Without credit, replies wait and that front's new reads
are not executed (`has_credit`), because their replies may be large.
"""

from __future__ import annotations

from collections.abc import Callable

from kvorum.node.links.frames import Kind, Process
from kvorum.node.links.link import Outlet
from kvorum.node.links.references import References, pack_pieces
from kvorum.node.links.requests import MORE, PIECE, REPLY

Requester = int | bytes
"""The requester: a local front, or the FORWARD header of another member's front, reached through raft."""


class Outbox:
    """Packed replies by requester. `outlet(process, kind)` and `send(process, kind, payload)` use the links."""

    def __init__(self, outlet: Callable[[int, int], Outlet], send: Callable[[int, int, bytes], None]) -> None:
        self._outlet = outlet
        self._send = send
        self._queued: dict[int, list[bytes]] = {}
        self._forwarded: dict[bytes, list[bytes]] = {}
        self._has_unsent = False

    def has_credit(self, requester: Requester) -> bool:
        """Whether replies can be sent to this requester now. Any credit suffices to send the whole queue as one frame.

        Remote fronts are limited only by the requests that raft accepts from them.
        """
        return isinstance(requester, bytes) or self._outlet(requester, Kind.REPLIES).has_credit()

    def add(self, requester: Requester, replies: list[bytes]) -> None:
        if not replies:
            return
        self._has_unsent = True
        if isinstance(requester, bytes):
            self._forwarded.setdefault(requester, []).extend(replies)
        else:
            self._queued.setdefault(requester, []).extend(replies)

    def reply(self, requester: Requester, sequence: int, body: bytes, code: int = 0) -> None:
        self.add(requester, [REPLY.pack(sequence, len(body), code), body])

    def partial_reply(self, requester: Requester, sequence: int, body: bytes) -> None:
        self.add(requester, [REPLY.pack(sequence, len(body), MORE) + body])

    def has_piece_credit(self, front: int) -> bool:
        return self._outlet(front, Kind.PIECES).has_credit()

    def send_piece(self, front: int, sequence: int, size_bytes: int, offset: int, piece: bytes | References) -> None:
        data = pack_pieces([piece]) if isinstance(piece, References) else piece
        self._send(front, Kind.PIECES, PIECE.pack(sequence, size_bytes, offset, data is not piece) + data)

    def fail(self, requester: Requester, sequence: int, code: int, text: str) -> None:
        self.reply(requester, sequence, text.encode(), code)

    def flush(self) -> None:
        if not self._has_unsent:
            return
        self._has_unsent = False
        for front, replies in self._queued.items():
            if replies:
                if self._outlet(front, Kind.REPLIES).has_credit():
                    self._send(front, Kind.REPLIES, b"".join(replies))
                    replies.clear()
                else:
                    self._has_unsent = True
        if self._forwarded:
            for header, replies in self._forwarded.items():
                self._send(Process.RAFT, Kind.FORWARD_REPLIES, header + b"".join(replies))
            self._forwarded.clear()
