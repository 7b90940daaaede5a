"""The files of --join in the data directory.

member/membership    A copy of the membership, with which a witness starts (`kvorum.node.raft.witness`).
member/peers         The peer URLs of the cluster, through which the member finds it again after a discard.
discarded-ID/member  The data that the member discarded last. With --wal-dir, the WAL is in WAL_DIR/discarded-ID.

A discard first creates `discarded-ID/member`, and moves the identity last. A member that finds that directory for its
own ID, without an identity, was interrupted and completes the discard. With one, an operator has copied the data back.
"""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import orjson

from kvorum.node import datadir, disk_state
from kvorum.node.config import Config
from kvorum.node.datadir import CANDIDATE, DISCARDED, NEW_WAL_BYTES, DataDirError
from kvorum.node.disk_state import DirectoryChanged
from kvorum.node.eligibility import DiskState, Fence
from kvorum.node.identity import InitialMember, MemberIdentity, read_identity
from kvorum.node.join import etcd_copy
from kvorum.node.join.waiting import Candidate, KnownPeers
from kvorum.node.raft.wal.disk import sync_directory_tree
from kvorum.node.raft.wal.newest import is_wal_file


class JoinFiles:
    """See `Disk` in `waiting.py`. The caller holds the data directory's lock. Raises DataDirError and OSError."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._data_dir = Path(config.data_dir)
        self._candidate = self._data_dir / CANDIDATE
        self._peers = self._data_dir / "member" / "peers"
        self._membership = self._data_dir / "member" / "membership"
        self._expected: tuple[DiskState, tuple[int, int] | None] | None = None

    def remember_state(self) -> None:
        """From now on, each write first calls `check_unchanged`."""
        self._expected = disk_state.read_state(self._config), self._lock_inode()

    def check_unchanged(self) -> None:
        """Raises DirectoryChanged if an operator has mounted, deleted or copied data since `remember_state`."""
        if self._expected is not None:
            state, lock = self._expected
            try:
                is_unchanged = self._lock_inode() == lock and disk_state.read_state(self._config) == state
            except OSError, DataDirError:  # a copy may be in progress; the next start reports a lasting error
                is_unchanged = False
            if not is_unchanged:
                raise DirectoryChanged

    def _lock_inode(self) -> tuple[int, int] | None:
        """The member keeps its lock file open, so no other file can get that inode."""
        try:
            status = (self._data_dir / "member" / "lock").stat()
        except FileNotFoundError:
            return None
        return status.st_dev, status.st_ino

    @contextmanager
    def _writing(self) -> Iterator[None]:
        self.check_unchanged()
        yield
        if self._expected is not None:
            self._expected = disk_state.read_state(self._config), self._expected[1]

    def load_candidate(self) -> Candidate | None:
        try:
            fields = orjson.loads(self._candidate.read_bytes())
            agreed = (
                InitialMember(int(id_, 16), str(name), tuple(map(str, urls))) for id_, name, urls in fields["agreed"]
            )
            return Candidate(int(fields["id"], 16), tuple(agreed), bytes.fromhex(fields.get("restore", "")))
        except FileNotFoundError:
            return None
        except ValueError, KeyError, TypeError:
            raise DataDirError(f"{self._candidate} is damaged: delete it") from None

    def save_candidate(self, candidate: Candidate) -> None:
        with self._writing():
            if candidate.agreed:
                etcd_copy.note_agreement(self._config.data_dir)
            disk_state.write_candidate(self._config, *candidate)

    def is_staged(self, cluster_id: int) -> bool:
        return (datadir.staged_path(self._config.data_dir, cluster_id) / datadir.STAGED_READY).exists()

    def save_fence(self, fence: Fence) -> None:
        with self._writing():
            disk_state.write_fence(self._config.data_dir, fence)

    def load_membership(self) -> bytes:
        try:
            return self._membership.read_bytes()
        except FileNotFoundError:
            return b""

    def save_membership(self, encoded: bytes) -> None:
        datadir.write_durably(self._membership, encoded)

    def load_peers(self) -> KnownPeers:
        """They only add to the --join list, so a damaged file must not prevent a repair."""
        try:
            fields = orjson.loads(self._peers.read_bytes())
            return KnownPeers(int(fields["cluster-id"], 16), tuple(map(str, fields["urls"])))
        except FileNotFoundError, ValueError, KeyError, TypeError:
            return KnownPeers()

    def save_peers(self, peers: KnownPeers) -> None:
        if peers != self.load_peers():
            fields = {"cluster-id": f"{peers.cluster_id:x}", "urls": peers.urls}
            datadir.write_durably(self._peers, orjson.dumps(fields) + b"\n")

    def has_new_cluster_defaults(self) -> bool:
        return (self._data_dir / datadir.NEW_CLUSTER_DEFAULTS).exists()

    def save_identity(self, identity: MemberIdentity) -> None:
        with self._writing():
            if self.has_new_cluster_defaults():
                datadir.remove_durably(self._data_dir / datadir.NEW_CLUSTER_DEFAULTS)
            disk_state.claim_identity(self._config, identity)

    def discard_obstacle(self) -> str:
        """The new data is assumed to be as large as the old. The previous copy is deleted, so its space counts."""
        config, identity = self._config, read_identity(self._config.data_dir)
        if identity is not None and ((target := self._target(identity.member_id)) / "identity").exists():
            return f"{target.parent} already has a copy of this member's data; move it away"
        needs = [(self._data_dir, _size_bytes(Path(config.db_path))), (Path(config.wal_path), NEW_WAL_BYTES)]
        copies = [(copy.stat().st_dev, _size_bytes(copy)) for copy in self._copies()]
        for directory, _ in needs:
            device = directory.stat().st_dev
            needed = sum(size for path, size in needs if path.stat().st_dev == device)
            free = shutil.disk_usage(directory).free + sum(size for on_device, size in copies if on_device == device)
            if free < needed:
                return f"a repair needs {needed >> 20} MiB of free disk space in {directory}, beside the old data"
        return ""

    def _target(self, member_id: int) -> Path:
        return self._data_dir / f"{DISCARDED}{member_id:x}" / "member"

    def was_discarding(self, member_id: int) -> bool:
        return datadir.was_discarding(self._config.data_dir, member_id)

    def discard(self, member_id: int) -> None:
        with self._writing():
            self._move_aside(member_id)

    def _move_aside(self, member_id: int) -> None:
        config, name = self._config, f"{DISCARDED}{member_id:x}"
        identity = read_identity(config.data_dir)
        assert identity is not None and identity.member_id == member_id, "the data belongs to another member"
        member, target = self._data_dir / "member", self._target(member_id)
        assert not (target / "identity").exists(), "an earlier copy would be overwritten"
        wal_target = Path(config.wal_dir, name) if config.wal_dir else target / "wal"
        directories = (target.parent, target, wal_target, target / "db", target / "snap")
        for directory in directories:
            directory.mkdir(datadir.DIRECTORY_MODE, exist_ok=True)
        for directory in directories:
            sync_directory_tree(directory)
        for copy in self._copies():
            if copy.name != name:
                shutil.rmtree(copy)
        # The directories stay, because any of them may be a mount point or a link.
        _move_contents(Path(config.wal_path), wal_target, is_wal_file)
        _move_contents(Path(config.db_path), target / "db")
        _move_contents(Path(config.snap_path), target / "snap")
        _move_contents(member, target, lambda name: name.startswith("fence-") or name == self._membership.name)
        self._candidate.unlink(missing_ok=True)
        sync_directory_tree(member)
        (member / "identity").rename(target / "identity")
        for directory in (target, member):
            sync_directory_tree(directory)

    def _copies(self) -> list[Path]:
        """Only directories that `discard` has named, since they are deleted."""
        parents = {self._data_dir, Path(self._config.wal_dir or self._data_dir)}
        return [path for parent in sorted(parents) for path in parent.iterdir() if datadir.is_discarded_copy(path.name)]


def _move_contents(source: Path, target: Path, is_selected: Callable[[str], bool] = lambda _name: True) -> None:
    if not source.is_dir():
        return
    for path in source.iterdir():
        if is_selected(path.name) and path.name != datadir.LOST_AND_FOUND:
            shutil.move(path, target / path.name)
    for directory in (target, source):
        sync_directory_tree(directory)


def _size_bytes(directory: Path) -> int:
    """A running member deletes files meanwhile."""
    size_bytes = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            try:
                size_bytes += Path(parent, name).lstat().st_size
            except FileNotFoundError:
                continue
    return size_bytes
