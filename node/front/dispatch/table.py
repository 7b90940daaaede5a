"""The table of a front's requests in flight to raft and apply."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final

from kvorum.errors import Status
from kvorum.node.links import ops
from kvorum.node.links.requests import OP_OFFSET

NO_TIMEOUT_OPS: Final = ops.having(ops.NO_TIMEOUT)


@dataclass(slots=True)
class Pending:
    """The response goes to `call`. `record` is the packed request, or empty if it was forwarded."""

    call: Any
    record: bytes
    arrived_at: float
    is_accepted: bool = False
    """Apply has reported that the response will follow, however long that takes."""

    @property
    def op(self) -> int:
        return self.record[OP_OFFSET]


CallTable = dict[int, Pending]
"""The calls by sequence. A call leaves the table before it gets the result, so it completes exactly once, and a
response that arrives after a timeout is dropped."""

Timeouts = Iterable[tuple[list[int], Status]]
"""Groups of overdue calls, each with its error."""

Send = Callable[[int, int, bytes], None]
"""(process, kind, payload): writes a frame to a link."""


def with_timeout(table: CallTable, sequences: Iterable[int]) -> list[int]:
    """Selects the calls that are still in flight and to which the request timeout applies."""
    return [
        n
        for n in sequences
        if (pending := table.get(n)) and not pending.is_accepted and pending.op not in NO_TIMEOUT_OPS
    ]
