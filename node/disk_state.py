"""Reads the `DiskState` of a data directory, and writes the files that change it. Errors are DataDirError.

member/candidate       An ID under which the member has never voted. The raft process deletes the file once it has
                       created the WAL, so an identity with neither this file nor a WAL means that the WAL was lost.
member/fence-CAUSE-ID  A `Fence`. The file is empty, so that a full disk can store it. A further suffix identifies the
                       WAL segment that vanished, and the fence is void if that file returns unchanged.
"""

import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import orjson

from kvorum.node import datadir, eligibility
from kvorum.node.config import Config
from kvorum.node.datadir import CANDIDATE, DataDirError
from kvorum.node.eligibility import NO_FINDING, Action, DiskState, Fence, FenceCause, Finding, Verdict
from kvorum.node.identity import InitialMember, MemberIdentity, read_identity, write_identity

_FENCE: Final = re.compile(rf"fence-({'|'.join(FenceCause)})-([0-9a-f]{{1,16}})(-.+)?")
_SEGMENT: Final = re.compile("-([0-9a-f]+)" * 3 + "(?:-([0-9a-f]+)-([0-9a-f]+))?")


class LostSegment(NamedTuple):
    """The suffix of a fence. Releases before 0.26.0 write only the first three numbers."""

    device: int
    inode: int
    modified_ns: int
    end_bytes: int
    """The end of its records, or 0 if that is unknown."""
    sequence: int


class DirectoryChanged(Exception):
    """The data directory is no longer as the member found it, so the member must lock and read it again."""


def read_state(config: Config) -> DiskState:
    identity = read_identity(config.data_dir)
    return DiskState(
        identity,
        datadir.has_wal(config.wal_path),
        identity is None and datadir.has_database(config.db_path),
        _candidate_id(config),
        read_fences(config.data_dir, config.wal_path),
        identity is not None and datadir.was_discarding(config.data_dir, identity.member_id),
    )


def evaluate(config: Config, finding: Finding = NO_FINDING) -> tuple[DiskState, Verdict]:
    """Decides on the disk's current state. Raises DataDirError, with the remedy, if the member must stop."""
    disk = read_state(config)
    verdict = eligibility.decide(disk, finding, has_join=config.join is not None, is_forced=config.force_new_cluster)
    if verdict.action is not Action.STOP:
        return disk, verdict
    if disk.identity is None:
        raise DataDirError(describe_missing_identity(config))
    raise DataDirError(f"{describe_loss(config, disk.identity.member_id, verdict.reason)}; {verify_hint(config)}")


def verify_hint(config: Config) -> str:
    return f"`kvorumutl verify {datadir.format_arguments(config.data_dir, config.wal_dir)}` shows what can be recovered"


def describe_missing_identity(config: Config) -> str:
    return (
        f"data directory {config.data_dir} has no identity file but contains data ({config.wal_path}, "
        f"{config.db_path}): it belongs to another program or member, or is incomplete; "
        "put the missing files back, or move that data away"
    )


def describe_loss(config: Config, member_id: int, reason: str) -> str:
    return (
        f"member {member_id:x} cannot vote with the data in {config.data_dir} (WAL {config.wal_path}): {reason}; "
        f"if a cluster with a quorum still lists it, run `kvorumctl member remove {member_id:x}`; then move that data "
        "away and add the member again; without a quorum, recover from quorum loss with --force-new-cluster, "
        "or restore a backup while the member is stopped"
    )


def claim_identity(config: Config, identity: MemberIdentity) -> None:
    """Stores the identity of a member without data. Raises DirectoryChanged if data has appeared meanwhile."""
    disk, has_join = read_state(config), config.join is not None
    if eligibility.decide(disk, has_join=has_join).action is not Action.NEW_IDENTITY:
        raise DirectoryChanged
    if fence := eligibility.blocking_fence(disk, identity, has_join=has_join):
        loss = describe_loss(config, fence.member_id, eligibility.REASONS[fence.cause])
        raise DataDirError(f"{loss}; to create an empty cluster instead, delete the data directory")
    if disk.candidate_id != identity.member_id:
        write_candidate(config, identity.member_id)
    write_identity(config.data_dir, identity)


def write_candidate(config: Config, member_id: int, agreed: Sequence[InitialMember] = (), restore: bytes = b"") -> None:
    fields = {"id": f"{member_id:x}", "agreed": [(f"{id_:x}", name, urls) for id_, name, urls in agreed]}
    if restore:
        fields["restore"] = restore.hex()
    datadir.write_durably(Path(config.data_dir, CANDIDATE), orjson.dumps(fields) + b"\n")


def _candidate_id(config: Config) -> int:
    """A damaged file does not prove that an ID is unused."""
    path = Path(config.data_dir, CANDIDATE)
    try:
        return int(orjson.loads(path.read_bytes())["id"], 16)
    except FileNotFoundError, ValueError, KeyError, TypeError:
        return 0
    except OSError as error:
        text = datadir.format_syscall_error("open", path, error)
        raise DataDirError(f"cannot access data directory: {text}") from None


def read_fences(data_dir: str, wal_path: str) -> tuple[Fence, ...]:
    return tuple(fence for _, fence, is_void in _fence_files(data_dir, wal_path) if not is_void)


def write_fence(data_dir: str, fence: Fence, lost: LostSegment | None = None) -> None:
    suffix = "".join(f"-{number:x}" for number in lost or ())
    datadir.write_durably(Path(data_dir, "member", f"fence-{fence.cause}-{fence.member_id:x}{suffix}"), b"")


def remove_fences(config: Config, *, only_void: bool = False) -> None:
    """A void fence must be removed before the member runs, because the next write changes its segment."""
    for path, _, is_void in list(_fence_files(config.data_dir, config.wal_path)):
        if is_void or not only_void:
            datadir.remove_durably(path)


def _fence_files(data_dir: str, wal_path: str) -> Iterator[tuple[Path, Fence, bool]]:
    for path in sorted(datadir.list_directory(f"{data_dir}/member")):
        if path.suffix != ".tmp" and (match := _FENCE.fullmatch(path.name)):
            segments = datadir.wal_segments(wal_path) if match[3] else ()
            try:
                is_void = any(_has_returned(segment, match[3]) for segment in segments)
            except OSError as error:
                text = datadir.format_syscall_error("read", Path(error.filename or wal_path), error)
                raise DataDirError(f"cannot access the WAL: {text}") from None
            yield path, Fence(FenceCause(match[1]), int(match[2], 16)), is_void


def _has_returned(segment: Path, suffix: str) -> bool:
    """Whether this is the segment that a fence describes. Its volume may have another device number now.

    An old copy may have the same inode number, but it has another modification time. That time can be too coarse to
    reveal a snapshot of the volume, so the last record must be there too: no record ends in a zero byte.
    """
    if not (match := _SEGMENT.fullmatch(suffix)):
        return False
    device, inode, modified_ns, end_bytes, sequence = (int(number, 16) for number in match.groups("0"))
    status = segment.stat()
    is_known = bool(inode)  # Of a volume that had failed, the fence has only the end that raft had reported.
    if is_known and status.st_mtime_ns != modified_ns:
        return False
    if not end_bytes:
        return status.st_ino == inode or not is_known
    if not segment.name.startswith(f"{sequence:016x}-"):
        return False
    with segment.open("rb") as file:
        is_complete = os.pread(file.fileno(), 1, end_bytes - 1) not in (b"", b"\0")
    return is_complete and (status.st_ino == inode or status.st_dev != device)
