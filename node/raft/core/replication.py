"""Raft log replication: the leader sends entries, heartbeats and snapshots, and advances the commit index."""

from __future__ import annotations

from collections.abc import Collection

from kvorum.node.raft.core.messages import NO_MEMBER, QUIET, Entry, Message, MessageType, payload_bytes
from kvorum.node.raft.core.progress import Progress, ProgressState
from kvorum.node.raft.core.state import Raft


def send_append(raft: Raft, to: int, *, if_empty: bool, for_commit: bool = False) -> bool:
    """Sends `to` the next entries or a snapshot, or an empty append if `if_empty`. Returns whether it sent anything.

    `for_commit`: an empty append only carries the commit index; earlier entries get their own acknowledgements.
    """
    progress = raft.tracker.progress[to]
    if progress.is_paused():
        return False
    log = raft.raft_log
    previous = progress.next - 1
    previous_term = log.term_of(previous)
    if previous_term is None:
        return _send_snapshot(raft, to, progress)
    entries: list[Entry] = []
    # With a full window, each heartbeat response still triggers an empty append. Otherwise replication would stall if
    # all appends in flight were lost.
    last = log.last_index()
    if previous < last and (progress.state is not ProgressState.REPLICATE or not progress.inflights.is_full()):
        entries = log.read(previous + 1, last + 1, raft.config.max_message_bytes)
    if not entries and not if_empty:
        return False
    committed = log.committed
    message = Message(MessageType.APP, to, raft.id, raft.term, previous_term, previous, committed, NO_MEMBER, entries)
    if for_commit and not entries and raft.config.quiet_commits and progress.state is ProgressState.REPLICATE:
        message.context = QUIET
    raft.messages.append(message)
    progress.sent_entries(len(entries), payload_bytes(entries) if entries else 0)
    progress.sent_commit = committed
    return True


def _send_snapshot(raft: Raft, to: int, progress: Progress) -> bool:
    if not progress.recent_active:
        raft.debug(f"ignore sending snapshot to {to:x} since it is not recently active")
        return False
    snapshot = raft.raft_log.snapshot()
    if snapshot is None:
        raft.debug(f"{raft.id:x} failed to send snapshot to {to:x} because snapshot is temporarily unavailable")
        return False
    assert snapshot.index, "an empty snapshot"
    raft.debug(
        f"{raft.id:x} [firstindex: {raft.raft_log.first_index()}, commit: {raft.raft_log.committed}] sent "
        f"snapshot[index: {snapshot.index}, term: {snapshot.term}] to {to:x} [{progress}]"
    )
    progress.become_snapshot(snapshot.index)
    raft.debug(f"{raft.id:x} paused sending replication messages to {to:x} [{progress}]")
    raft.messages.append(Message(MessageType.SNAP, to, raft.id, raft.term, snapshot=snapshot))
    return True


def broadcast_append(raft: Raft, *, for_commit: bool = False) -> None:
    """Sends all followers their next entries, or at least the commit index."""
    for member in raft.tracker.progress:
        if member != raft.id:
            send_append(raft, member, if_empty=True, for_commit=for_commit)


def broadcast_heartbeat(raft: Raft, context: bytes, only: Collection[int] = ()) -> None:
    """Sends a heartbeat to all members, or `only` to some. Its commit index is capped at the follower's match index."""
    for member, progress in raft.tracker.progress.items():
        if member != raft.id and (not only or member in only):
            commit = min(progress.match, raft.raft_log.committed)
            raft.messages.append(
                Message(MessageType.HEARTBEAT, member, raft.id, raft.term, commit=commit, context=context)
            )
            progress.sent_commit = commit


def maybe_commit(raft: Raft) -> bool:
    return raft.raft_log.maybe_commit(raft.term, raft.tracker.committed())
