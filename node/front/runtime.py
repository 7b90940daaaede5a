"""The interfaces between the `Front` core and its surroundings, which `process.py` and the simulator implement."""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Protocol

from kvorum.base.runtime.side_thread import RunInThread
from kvorum.base.telemetry.log import Logger
from kvorum.base.tenancy.time_slices import TimeSlices
from kvorum.base.timers import CallLater, CallSoon
from kvorum.node.front.blob_files import BlobFiles


@dataclass(frozen=True, slots=True, kw_only=True)
class FrontRuntime:
    now: Callable[[], float]
    """Monotonic seconds."""
    loop_time: Callable[[], float]
    """The clock of `call_later`, which may be coarser."""
    unix_ns: Callable[[], int]
    call_soon: CallSoon
    call_later: CallLater
    run_in_thread: RunInThread
    blob_files: BlobFiles
    random: Random
    secure_random: Random
    logger: Logger
    yield_cpu: Callable[[], None]
    is_cpu_short: Callable[[], bool]

    def unix_s(self) -> float:
        return self.unix_ns() / 1e9


class Transport(Protocol):
    """The client connections."""

    def start_serving(self) -> None:
        """The member is ready for clients."""

    def flush(self) -> None:
        """Writes the pending responses."""

    def share_input(self, time_slices: TimeSlices, has_tenants: Callable[[], bool]) -> None:
        """While the front serves tenants, its direct clients get only their share of the time for parsing."""
