"""Groups the responses of one watch stream by watcher, and checks the invariants that hold on every server."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.rpc_pb2 import WatchResponse


@dataclass
class Watcher:
    """The responses to one create request. A reused watch id is a new Watcher."""

    created: WatchResponse
    events: list[Event] = field(default_factory=list)
    canceled: WatchResponse | None = None

    @property
    def is_rejected(self) -> bool:
        return self.created.canceled

    @property
    def revision(self) -> int:
        """The revision of the last event, 0 before the first."""
        return self.events[-1].kv.mod_revision if self.events else 0


def group_by_watcher(replies: Sequence[WatchResponse], *, check_progress: bool = True) -> list[Watcher]:
    """The watchers of one stream in the order of their creates.

    Asserts what every stream keeps to: no event before `created` or after the cancel, revisions rise and are never
    split over replies, no empty reply, and no event at or below the revision of an earlier progress reply.
    """
    found: list[Watcher] = []
    by_id: dict[int, Watcher] = {}
    progress_revisions: dict[int, int] = {}
    for reply in replies:
        header = reply.header
        if reply.created:
            watcher = Watcher(_without_ids(reply))
            found.append(watcher)
            assert not reply.events, reply
            if not reply.canceled:
                assert reply.watch_id not in by_id or by_id[reply.watch_id].canceled is not None, reply
                by_id[reply.watch_id] = watcher
                progress_revisions[reply.watch_id] = 0
            continue
        if reply.watch_id == -1 and not reply.canceled and not reply.events:
            # covers existing watchers only: a later one may start at any revision
            progress_revisions = {
                watch_id: max(known, header.revision) for watch_id, known in progress_revisions.items()
            }
            continue
        assert reply.watch_id in by_id, f"a reply for a watcher never created: {reply}"
        watcher = by_id[reply.watch_id]
        if reply.canceled:
            assert not reply.events, reply
            if watcher.canceled is None:  # Q4: a second one answers the cancel of a compacted watcher
                watcher.canceled = _without_ids(reply)
            continue
        if not reply.events:
            progress_revisions[reply.watch_id] = header.revision
            continue
        assert watcher.canceled is None, f"events after the cancel: {reply}"
        revisions = [event.kv.mod_revision for event in reply.events]
        assert revisions == sorted(revisions) and revisions[0] > watcher.revision, f"out of order: {reply}"
        assert header.revision >= revisions[-1], f"an event above its header: {reply}"
        if check_progress:
            assert revisions[0] > progress_revisions[reply.watch_id], f"an event after its progress: {reply}"
        watcher.events.extend(reply.events)
    return found


def _without_ids(reply: WatchResponse) -> WatchResponse:
    """A copy of the response without the per-server header fields: ids and term."""
    copy = WatchResponse()
    copy.CopyFrom(reply)
    for name in ("cluster_id", "member_id", "raft_term"):
        copy.header.ClearField(name)
    return copy
