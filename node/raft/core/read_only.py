"""The Raft leader's queue of ReadIndex requests that await confirmation by a quorum (thesis, section 6.4)."""

from collections.abc import Collection
from dataclasses import dataclass, field

from kvorum.node.raft.core.messages import DATA, Message


@dataclass(slots=True)
class PendingRead:
    """A read that arrived at commit index `index`, and the members that have confirmed the leader since."""

    request: Message
    index: int
    acks: dict[int, bool] = field(default_factory=dict)


class ReadOnlyQueue:
    """Pending reads by context, oldest first. Confirming one confirms all earlier ones."""

    __slots__ = ("_reads", "last_quorum")

    def __init__(self) -> None:
        self._reads: dict[bytes, PendingRead] = {}
        self.last_quorum: Collection[int] = ()
        """The members that get the next round's heartbeat; empty: all."""

    def __len__(self) -> int:
        return len(self._reads)

    def add(self, index: int, request: Message) -> bytes:
        """Queues a read and returns its context. Duplicates are ignored."""
        context = request.entries[0][DATA]
        if context not in self._reads:
            self._reads[context] = PendingRead(request, index)
        return context

    def acknowledge(self, member: int, context: bytes) -> dict[int, bool]:
        """Records an acknowledgement and returns all so far; empty if the read is not pending."""
        read = self._reads.get(context)
        if read is None:
            return {}
        read.acks[member] = True
        return read.acks

    def advance(self, context: bytes) -> list[PendingRead]:
        """Removes and returns this confirmed read and all earlier ones."""
        confirmed: list[PendingRead] = []
        if context in self._reads:
            for oldest in list(self._reads):
                confirmed.append(self._reads.pop(oldest))
                if oldest == context:
                    break
        return confirmed

    def last_context(self) -> bytes:
        return next(reversed(self._reads), b"")
