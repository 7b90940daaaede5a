"""The driver's storage and runtime, which the raft process and the simulator each provide."""

from collections.abc import Callable
from random import Random
from typing import NamedTuple, Protocol

from kvorum.base.protocol.admission import Admission
from kvorum.base.telemetry.log import Logger
from kvorum.base.timers import CallLater, CallSoon
from kvorum.node.join.steps import StepLog
from kvorum.node.raft.wal.log import WriteAheadLog
from kvorum.node.raft.writer import Disk


class ReceivedSnapshots(Protocol):
    """The driver's interface to snapshot files, by index."""

    def mark_for_install(self, index: int) -> None:
        """The snapshot's WAL record is durable, so the next generation installs it."""

    def reject(self, index: int) -> None:
        """The core rejected the snapshot."""

    def is_install_pending(self) -> bool:
        """Whether a snapshot is waiting for apply to install it."""

    def remove(self, path: str) -> None:
        """Deletes an outgoing checkpoint that is no longer needed."""


class HostStorage(NamedTuple):
    """`stall_error(now)` describes a stall of the WAL's disk, if any."""

    log: WriteAheadLog
    disk: Disk
    received_snapshots: ReceivedSnapshots
    stall_error: Callable[[float], str] = lambda _now: ""


class HostRuntime(NamedTuple):
    """`call_soon` defers a callback until after the other ready inputs, so that they share entries and syncs."""

    now: Callable[[], float]
    random: Random
    logger: Logger
    call_soon: CallSoon = lambda callback: callback()
    call_later: CallLater | None = None
    is_cpu_saturated: Callable[[], bool] = lambda: False
    unix_s: Callable[[], float] = lambda: 0.0


class JoinHost(NamedTuple):
    """The environment of --join. Each obstacle is a reason for the operator, or empty."""

    cluster_id: int
    unix_s: Callable[[], float]
    admission_with_auth: Callable[[], Admission]
    """AUTOMATIC if a connection to the peer port proves that its client is a member."""
    discard_obstacle: Callable[[], str]
    """Why this member could not discard its data."""
    save_peers: Callable[[tuple[str, ...]], None]
    """Stores the members' peer URLs. It blocks, so it runs in the background."""
    steps: StepLog
    save_membership: Callable[[bytes], None] = lambda _encoded: None
    """Stores the copy that a witness starts with, likewise."""
    initial_urls: tuple[str, ...] = ()
    """This member's peer URLs at its first start, which count until its log has them."""
    is_address_confirmed: bool = True
