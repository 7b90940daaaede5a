"""The shell of apply, with a real store on a real disk, and turns that a test makes."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from kvorum.node.apply.host.host import ProcessHost
from kvorum.node.apply.loop import Apply
from kvorum.node.apply.status import build_state_report
from kvorum.node.links.frames import HEADER_BYTES, LEADERSHIP, Frame, Kind, Process, pack_frame, unpack_frame
from kvorum.node.links.link_zmq import Arrivals
from kvorum.node.links.requests import RECORD, iter_batches
from kvorum.node.processes.child import Role
from tests.node.apply.entries import MEMBER, Entry, founding, frame, normal
from tests.node.apply.shell import FRONT, FakeLinks, Lines, answers, child_context


class ApplyUnderTest:
    """An apply process whose turns the test makes."""

    def __init__(self, directory: Path, *flags: str, now: Callable[[], float] | None = None) -> None:
        self.links = FakeLinks(Process.APPLY)
        self.log = Lines()
        self.child = child_context(directory, Role.APPLY, *flags)
        config = self.child.config
        host = ProcessHost(config.db_path, config.snap_path, self.child.lifeline, self.log.logger)
        if now is not None:
            host.now = now
        self.apply = Apply(self.child, self.links, self.log.logger, host)
        self.sent_entries = 0

    def state(self) -> dict[str, Any]:
        """What it tells of itself."""
        apply = self.apply
        return build_state_report(self.child, apply._machine, apply._reads, apply._metrics, apply._timer, apply._health)

    def turn(self, *data: Frame, control: tuple[Frame, ...] = ()) -> None:
        self.apply.run_once(Arrivals(list(control), list(data)))

    def tell(self, kind: int, payload: bytes, *data: Frame) -> None:
        """Raft says something apart from the streams, and a turn takes it in."""
        self.turn(*data, control=(unpack_frame(pack_frame(Process.RAFT, kind, 0, payload)),))

    def lead(self, term: int = 2) -> None:
        leadership = LEADERSHIP.pack(term, MEMBER, 0, True)
        self.tell(Kind.LEADERSHIP, leadership, self.entries(founding(), normal(term=term)))
        assert self.links.take(FRONT, Kind.SERVING)

    def entries(self, *entries: Entry) -> Frame:
        first = self.sent_entries + 1
        self.sent_entries += len(entries)
        return unpack_frame(frame(first, *entries))

    def proposals(self) -> list[tuple[int, bytes]]:
        """(op, body) of what it has proposed since the last call."""
        found = []
        for data in self.links.take(Process.RAFT, Kind.PROPOSALS):
            for proposed in iter_batches(data, HEADER_BYTES):
                length, op, _, _ = RECORD.unpack_from(data, proposed.records_at)
                at = proposed.records_at + RECORD.size
                found.append((op, data[at : at + length]))
        return found

    def answered(self) -> list[tuple[int, int, bytes]]:
        return answers(self.links.take(FRONT, Kind.REPLIES))

    def close(self) -> None:
        self.apply.close()
        self.child.lifeline.close()
