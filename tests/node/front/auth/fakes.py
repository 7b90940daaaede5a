"""A fake apply process and a fake password worker for the front's authentication."""

from __future__ import annotations

from kvorum.errors import Code, Status
from kvorum.node.front.auth.passwords import PasswordQueue
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.links.frames import HEADER_BYTES
from kvorum.node.links.requests import READ, RECORD, REPLY, iter_batches
from tests.fakes import Clock
from tests.node.front.calls import make_calls


class FakeApply:
    """A fake apply process: records a front's requests, and the test replies."""

    def __init__(self) -> None:
        self.clock = Clock()
        self._sent: list[bytes] = []
        self._pending = make_calls(
            send=lambda _process, _kind, payload: self._sent.append(payload), now=self.clock.time
        )
        self.calls = KeyspaceCalls(self._pending)

    def read(self) -> tuple[int, int, bytes]:
        """The single read sent since the last call: (sequence, op, body)."""
        (record,) = self._sent
        self._sent.clear()
        length, op, _, _, sequence = READ.unpack_from(record)
        assert len(record) == READ.size + length
        return sequence, op, record[READ.size :]

    def proposal(self) -> tuple[int, int, bytes]:
        """The single proposal sent since the last call: (sequence, op, body)."""
        (payload,) = self._sent
        self._sent.clear()
        (batch,) = iter_batches(payload)
        _, op, _, _ = RECORD.unpack_from(payload, batch.records_at)
        return batch.first_sequence, op, payload[batch.records_at + RECORD.size :]

    def has_requests(self) -> bool:
        return bool(self._sent)

    def reply(self, sequence: int, body: bytes, code: int = 0) -> None:
        self._pending.on_replies(bytes(HEADER_BYTES) + REPLY.pack(sequence, len(body), code) + body)


NO_THREAD = Status(Code.UNAVAILABLE, "no thread can start")
COST = 4


class Worker:
    """Records the jobs; the test completes them."""

    slots = 2

    def __init__(self) -> None:
        self.jobs: list[bytes] = []
        self.passwords = PasswordQueue(COST, self)

    def send(self, packet: bytes) -> None:
        self.jobs.append(packet)

    def complete(self, is_right: bool) -> None:
        """Completes the oldest job."""
        number = self.jobs.pop(0)[:8]
        self.passwords.on_result(number + bytes((is_right,)))
