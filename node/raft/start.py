"""Raft startup: opens or creates the WAL and checks it against the store's applied index.

A new cluster's log starts with a bootstrap entry that is identical on all initial members, so it needs no vote. A
member that joins later starts with an empty log.
"""

from __future__ import annotations

import select
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from kvorum.base.protocol.bumps import clock_revision
from kvorum.base.runtime.lifeline import Lifeline
from kvorum.base.telemetry.log import Level, Logger
from kvorum.node.capabilities import KEYSPACES, REPLICATION, required_by
from kvorum.node.config import Config
from kvorum.node.datadir import CANDIDATE
from kvorum.node.eligibility import Action
from kvorum.node.links.frames import Process
from kvorum.node.links.requests import INTERNAL_USER, OP_OFFSET, Op, iter_batches, iter_records, pack_batch, pack_record
from kvorum.node.membership import Membership
from kvorum.node.processes.child import ChildContext
from kvorum.node.raft import changes
from kvorum.node.raft.core import LogLevel, RaftConfig
from kvorum.node.raft.core.change import ConfChange, decode_change, encode_change
from kvorum.node.raft.core.messages import INDEX, TYPE, Entry, EntryType, HardState
from kvorum.node.raft.data_check import METADATA as METADATA
from kvorum.node.raft.data_check import DataMissing, check_position, confirm_wal
from kvorum.node.raft.data_check import LogMismatch as LogMismatch
from kvorum.node.raft.wal.activity import DiskActivity
from kvorum.node.raft.wal.disk import DiskDirectory, sync_directory_tree
from kvorum.node.raft.wal.errors import LogFull
from kvorum.node.raft.wal.log import WriteAheadLog, contains_wal
from kvorum.node.raft.wal.replay import Replay
from kvorum.pb.internal_pb2 import MemberChange, MembershipState
from kvorum.pb.operator_pb2 import RaiseRevisionRequest

READ_BYTES: Final = 1 << 20

NO_INCARNATION: Final = 0
"""For entries written at startup, whose responses no client awaits."""

MAX_MESSAGE_BYTES: Final = 1 << 20
MAX_INFLIGHT_MESSAGES: Final = 256
MAX_INFLIGHT_BYTES: Final = 16 << 20
"""Per follower: half the transport's queue limit, so that nothing is normally dropped. It saturates 1 Gbit/s at an RTT
of 100 ms, so it does not shrink with the memory limit."""

RETRY_S: Final = 1.0
"""Retry interval for opening the WAL on a full disk."""


class Stopped(Exception):
    """The supervisor requested a stop before the WAL was open."""


def open_log(child: ChildContext, logger: Logger, activity: DiskActivity | None = None) -> WriteAheadLog:
    """Opens the WAL, or creates it if the member has never voted.

    Raises LogDamaged, LogLocked, LogMismatch and OSError. On a full disk, creating raises LogFull, while opening waits
    for space and may raise Stopped.
    """
    config = child.config
    directory = DiskDirectory(Path(config.wal_path), activity)
    fsync = not config.unsafe_no_fsync
    metadata = METADATA.pack(child.member_id, child.cluster_id)

    def confirm(replay: Replay | None) -> None:
        if not confirm_wal(child, replay):
            raise Stopped

    with child.lifeline.long_operation("opening the WAL"), ExitStack() as on_error:
        on_error.callback(directory.close)
        if contains_wal(directory):
            log = _open_existing(directory, fsync, confirm, child.lifeline, logger)
        elif child.verdict.action is not Action.CREATE_WAL:
            raise DataMissing(f"the WAL {config.wal_path} is missing")
        else:
            confirm(None)
            log = WriteAheadLog.create(directory, metadata, fsync=fsync)
        on_error.pop_all()
    Path(config.data_dir, CANDIDATE).unlink(missing_ok=True)  # from here on, the member may vote under its ID
    if fsync:  # peers rely on this member from now on, and the WAL's creator may have crashed before this sync
        sync_directory_tree(directory.path)
        sync_directory_tree(Path(config.db_path).parent)
    if log.torn_tail is not None:
        logger.warn(
            "truncated a torn write at the end of the WAL", file=log.torn_tail.file, offset=log.torn_tail.offset
        )
    write_bootstrap_entry(log, child.bootstrap_entry)
    return log


def _open_existing(
    directory: DiskDirectory, fsync: bool, confirm: Callable[[Replay], None], lifeline: Lifeline, logger: Logger
) -> WriteAheadLog:
    while True:
        try:
            return WriteAheadLog.open(directory, fsync=fsync, before_write=confirm)
        except LogFull as error:
            logger.error("cannot open the WAL, trying again", error=str(error))
        select.select([lifeline], [], [], RETRY_S)
        if lifeline.stop_requested():
            raise Stopped


def write_bootstrap_entry(log: WriteAheadLog, bootstrap_data: bytes) -> None:
    """Writes the bootstrap entry, unless it exists or the member is joining a cluster."""
    if bootstrap_data and log.last_index == 0 and log.hard_state.term == 0:
        log.append([(1, 1, EntryType.BOOTSTRAP, bootstrap_data)], HardState(1, 0, 1))
        log.sync()


def check_applied(log: WriteAheadLog, config: Config, index: int, term: int) -> None:
    """Raises LogMismatch unless the WAL holds the applied entry and all later ones."""
    check_position(
        log.first_index, log.last_index, log.term_of, index, term, db_path=config.db_path, wal_path=config.wal_path
    )


def latest_membership(log: WriteAheadLog, state: MembershipState, applied: int) -> Membership:
    """The membership after the whole log, including uncommitted changes. `state` is as of entry `applied`."""
    membership = Membership.restore(state)
    for _, _, type_, data in entries_from(log, applied + 1):
        if type_ == EntryType.BOOTSTRAP:
            membership.bootstrap(data)
        elif type_ == EntryType.CONF_CHANGE:
            for request in changes.decode_requests(decode_change(data).context):
                change = MemberChange.FromString(request.body)
                if membership.check_change(request.op, change) is None:
                    membership.apply_change(request.op, change)
    return membership


def force_new_cluster(
    log: WriteAheadLog,
    member_id: int,
    state: MembershipState,
    applied: int,
    bump: int | None,
    unix_s: float,
    logger: Logger,
) -> None:
    """Removes all other members (--force-new-cluster) by appending changes that count as committed.

    `state` is as of entry `applied`. The whole log is retained, including possibly uncommitted entries: applying a
    write with an unknown outcome is safer than losing one. A second call finds no members to remove.

    The log may lack a cutover that the other members committed, so keyspaces with a catalog entry are retired. If
    there were other voters, it may also lack writes, so the revision rises: by `bump`, or with None to the clock's
    value. Both precede the removals, which a repetition after a torn write would find complete.
    """
    membership = latest_membership(log, state, applied)
    has_catalog = REPLICATION.name in required_by(state.store_format)
    for _, _, type_, data in entries_from(log, applied + 1):
        if type_ == EntryType.NORMAL and not has_catalog:
            ops = (record[OP_OFFSET] for batch in iter_batches(data) for record in iter_records(data, batch))
            has_catalog = not (REPLICATION.ops | KEYSPACES.ops).isdisjoint(ops)
    local_member = membership.get(member_id)
    if local_member is None:
        raise LogMismatch(f"member {member_id:x} was removed from its cluster: its data cannot bootstrap a new cluster")
    operations = [(Op.MEMBER_PROMOTE, member_id)] if local_member.isLearner else []
    others = [member.ID for member in membership.members() if member.ID != member_id]
    operations += [(Op.MEMBER_REMOVE, other) for other in others]
    term = max(log.hard_state.term, log.last_term)
    entries: list[Entry] = []
    requests = [pack_record(Op.RETIRE_ALL, b"", INTERNAL_USER)] if has_catalog else []
    is_bumped = bump != 0 and any(member_id != voter.ID for voter in membership.voters())
    if is_bumped:
        requests.append(_bump_request(bump, unix_s))
    for request in requests:
        batch = pack_batch(Process.RAFT, member_id, NO_INCARNATION, 1 + len(entries), [request])
        entries.append((term, log.last_index + 1 + len(entries), EntryType.NORMAL, batch))
    for op, target in operations:
        data = encode_change(internal_change(member_id, 1 + len(entries), op, MemberChange(ID=target)))
        entries.append((term, log.last_index + 1 + len(entries), EntryType.CONF_CHANGE, data))
    last = log.last_index + len(entries)
    log.append(entries, HardState(term, log.hard_state.vote, last))
    log.sync()
    logger.warn("forced a new single-member cluster", dropped=[f"{member:x}" for member in others])
    if is_bumped:
        logger.warn(
            "raising the revision of an active default keyspace and compacting its history, so watchers list again",
            amount=bump or "from the clock",
        )


def _bump_request(bump: int | None, unix_s: float) -> bytes:
    if bump is not None:
        return pack_record(Op.BUMP_REVISION, bump.to_bytes(8), INTERNAL_USER)
    request = RaiseRevisionRequest(clock_revision=clock_revision(int(unix_s * 1000)))
    return pack_record(Op.RAISE_REVISION, request.SerializeToString(), INTERNAL_USER)


def internal_change(member_id: int, sequence: int, op: int, change: MemberChange) -> ConfChange:
    """A membership change that the raft process makes itself, so that no client awaits its response."""
    batch = pack_batch(Process.RAFT, member_id, NO_INCARNATION, sequence, [pack_record(op, change.SerializeToString())])
    return changes.conf_change(op, change, batch)


def election_ticks(config: Config) -> int:
    """The election timeout in heartbeats."""
    return max(2, round(config.election_timeout_s / config.heartbeat_interval_s))


def core_config(config: Config, member_id: int, applied: int) -> RaftConfig:
    return RaftConfig(
        id=member_id,
        election_ticks=election_ticks(config),
        heartbeat_ticks=1,
        async_storage_writes=True,
        applied=applied,
        max_message_bytes=MAX_MESSAGE_BYTES,
        max_inflight_messages=MAX_INFLIGHT_MESSAGES,
        max_inflight_bytes=MAX_INFLIGHT_BYTES,
        check_quorum=True,
        pre_vote=config.pre_vote,
        quiet_commits=True,
        quorum_only_reads=True,
        applies_inline=True,
    )


def log_core(logger: Logger, level: LogLevel, text: str) -> None:
    if not text.endswith("missing from unstable log; ignoring"):  # normal for overlapping writes
        logger.log(Level[level.name], text)


def initial_hard_state(log: WriteAheadLog, applied: int) -> HardState:
    """The initial hard state. Applied entries are committed, even if the WAL's commit index is lower.

    So is every membership change but the last, because a leader proposes one only after applying its predecessor (Raft
    thesis, section 4.1). A member that started two changes behind could be elected by an old quorum that does not
    overlap the current one.
    """
    term, vote, commit = log.hard_state
    commit = max(commit, applied, log.snapshot.index)
    change_indexes = [entry[INDEX] for entry in entries_from(log, commit + 1) if entry[TYPE] != EntryType.NORMAL]
    return HardState(term, vote, change_indexes[-2] if len(change_indexes) > 1 else commit)


def entries_from(log: WriteAheadLog, index: int) -> Iterator[Entry]:
    while index <= log.last_index:
        entries = log.read(index, log.last_index + 1, READ_BYTES)
        yield from entries
        index += len(entries)
