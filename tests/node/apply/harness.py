"""The apply process with a real store on disk, stepped by the test."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from kvorum.node.apply.builder import ApplyComponents
from kvorum.node.apply.host.host import ProcessHost
from kvorum.node.apply.loop import Apply
from kvorum.node.apply.status import build_state_report
from kvorum.node.links.events import MarkerRequest, encode_request
from kvorum.node.links.frames import HEADER_BYTES, LEADERSHIP, SECTION, Frame, Kind, Process, pack_frame, unpack_frame
from kvorum.node.links.link_zmq import Arrivals
from kvorum.node.links.requests import RECORD, iter_batches
from kvorum.node.processes.child import Role
from tests.node.apply.entries import MEMBER, Entry, bootstrap_entry, frame, normal_entry
from tests.node.apply.fakes import FRONT, FakeLinks, LogCapture, child_context, parse_replies


class ApplyUnderTest:
    """An apply process whose loop iterations the test drives."""

    def __init__(self, directory: Path, *flags: str, now: Callable[[], float] | None = None) -> None:
        self.links = FakeLinks(Process.APPLY)
        self.log = LogCapture()
        self.child = child_context(directory, Role.APPLY, *flags)
        config = self.child.config
        host = ProcessHost(config.db_path, config.snap_path, self.child.lifeline, self.log.logger)
        if now is not None:
            host.now, host.cpu_wait_s = now, lambda: 0.0
        self.components = ApplyComponents(self.child, self.links, self.log.logger, host)
        self.apply = Apply(self.components)
        self.sent_entries = 0

    def state(self) -> dict[str, Any]:
        """The state that the process reports."""
        return build_state_report(self.components, self.components.host.now())

    def run_once(self, *data: Frame, control: tuple[Frame, ...] = ()) -> None:
        self.apply.run_once(Arrivals(list(control), list(data)))

    def send_control(self, kind: int, payload: bytes, *data: Frame) -> None:
        """Delivers a control message from raft in one loop iteration."""
        self.run_once(*data, control=(unpack_frame(pack_frame(Process.RAFT, kind, 0, payload)),))

    def become_leader(self, term: int = 2) -> None:
        leadership = LEADERSHIP.pack(term, MEMBER, 0, True)
        self.send_control(Kind.LEADERSHIP, leadership, self.entries(bootstrap_entry(), normal_entry(term=term)))
        assert self.links.take(FRONT, Kind.SERVING)

    def subscribe(self) -> None:
        """Requests the default keyspace's events, as the watch process does."""
        request = encode_request(MarkerRequest(1, True, False))
        self.send_control(Kind.WATCH_REQUEST, SECTION.pack(0, len(request)) + request)
        assert self.links.take(Process.WATCH, Kind.EVENTS)

    def entries(self, *entries: Entry) -> Frame:
        first = self.sent_entries + 1
        self.sent_entries += len(entries)
        return unpack_frame(frame(first, *entries))

    def proposals(self) -> list[tuple[int, bytes]]:
        """(op, body) of the proposals since the last call."""
        found = []
        for data in self.links.take(Process.RAFT, Kind.PROPOSALS):
            for proposed in iter_batches(data, HEADER_BYTES):
                length, op, _, _ = RECORD.unpack_from(data, proposed.records_at)
                at = proposed.records_at + RECORD.size
                found.append((op, data[at : at + length]))
        return found

    def take_replies(self) -> list[tuple[int, int, bytes]]:
        return parse_replies(self.links.take(FRONT, Kind.REPLIES))

    def close(self) -> None:
        self.apply.close()
        self.child.lifeline.close()
