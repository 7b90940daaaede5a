"""The read dispatcher on a real state machine, stepped by the test."""

import threading
from collections.abc import Callable
from pathlib import Path

from kvorum.node.apply.host.host import Job
from kvorum.node.apply.leadership import Leadership
from kvorum.node.apply.machine.auth.tokens import SimpleTokens
from kvorum.node.apply.metrics import ApplyMetrics
from kvorum.node.apply.outbox import Outbox
from kvorum.node.apply.reads.dispatch import ReadDispatcher
from kvorum.node.apply.timing import ApplyTimer
from kvorum.node.links.frames import Kind
from kvorum.node.links.requests import MORE, SHARED_BODY, SHARED_ID, SHARED_REPLY
from kvorum.node.slow_log import SlowLog
from kvorum.pb.rpc_pb2 import PutRequest
from tests.node.apply.entries import MEMBER, MachineUnderTest
from tests.node.apply.fakes import FRONT, FakeLinks, MonotonicClock, parse_replies, reads_frame

TIMEOUT_S = 7.0


def run_in_thread(name: str, work: Callable[[], None]) -> Job:
    thread = threading.Thread(target=work, name=name)
    thread.start()
    return thread


class ReadsUnderTest:
    """A `ReadDispatcher` on a state machine, with fake links and a fake clock."""

    def __init__(self, path: Path) -> None:
        self.machine = MachineUnderTest(path)
        self.links = FakeLinks(2)
        self.clock = MonotonicClock()
        self.metrics = ApplyMetrics()
        self.tokens = SimpleTokens(300)
        self.outbox = Outbox(self.links.outlet, self.links.send)
        self.shared_bodies: dict[int, dict[int, bytes]] = {}
        self.slow: list[dict[str, str]] = []
        lines = SlowLog(lambda _message, **fields: self.slow.append(fields), 0.003, unix_s=self.clock)
        self.times = ApplyTimer(lines, self.metrics, self.clock)
        self.leadership = Leadership(MEMBER, self.machine.lessor, 1.0)
        self.leadership.on_leadership(1, MEMBER, 0, True, self.clock.now_s)
        self.leadership.on_applied(0, 1, self.clock.now_s)
        self.reads = ReadDispatcher(
            self.machine.machine,
            self.outbox,
            self.metrics,
            self.leadership,
            self.clock,
            run_in_thread,
            max_request_bytes=1 << 20,
            request_timeout_s=TIMEOUT_S,
            timer=self.times,
            tokens=self.tokens,
        )

    def run_once(self, slices_s: float = 1.0) -> bool:
        """Runs one loop iteration; returns whether more work is ready."""
        more_reads = self.reads.serve()
        self.reads.backlog.run(self, slices_s)
        self.outbox.flush()
        return more_reads or bool(self.reads.backlog.busy)

    def commit(self, _now: float) -> None:
        """See Writes. Tests commit by themselves."""

    @property
    def long_reads(self) -> int:
        return self.reads.backlog.count(self.machine.machine.default)

    def request(self, *requests: tuple[int, bytes]) -> list[tuple[int, int, bytes]]:
        """Sends the reads and returns all replies."""
        self.reads.on_frame(reads_frame(*requests))
        while self.run_once():
            pass
        return self.take_replies()

    def take_replies(self, front: int = FRONT) -> list[tuple[int, int, bytes]]:
        """The replies, with shared bodies resolved as a front does."""
        replies, bodies = [], self.shared_bodies.setdefault(front, {})
        for number, code, body in parse_replies(self.links.take(front, Kind.REPLIES)):
            if code == SHARED_BODY and body:
                bodies[number] = body
            elif code == SHARED_BODY:
                del bodies[number]
            elif code == SHARED_REPLY:
                replies.append((number, 0, body[SHARED_ID.size :] + bodies[SHARED_ID.unpack_from(body)[0]]))
            elif body or code != MORE:  # not the notice that a response takes longer
                replies.append((number, code, body))
        return replies

    def fill(self, count: int, size: int = 10) -> None:
        put = self.machine.store.put
        for number in range(count):
            put(PutRequest(key=b"k%06d" % number, value=bytes(size)).SerializeToString())
        self.machine.commit()
