"""Drives the Go processes that run a fleet's agents and its one writer (`generators/realload/fleet`)."""

import contextlib
import json
import select
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from loadtest.generators import go_load

AGENTS_PER_PROCESS: Final = 12_500
"""Below a descriptor limit of 20,000."""

DEADLINE_S: Final = 120
"""How long the agents may take to see a step's last write."""

COUNTS: Final = ("wrong_events", "relists", "lost_leases", "failed_calls")
TIMINGS: Final = ("slowest_put_ms", "delivery_p99_ms")

Process = subprocess.Popen[bytes]


class Agents:
    """All methods raise LoadFailed if a process exits or does not respond."""

    def __init__(self, writer: Process, generators: Sequence[Process]) -> None:
        self._writer = writer
        self._generators = generators
        self._written = 0

    def join(self, per_second: int) -> None:
        """Starts the agents at this rate, or with 0 all at once, without waiting for them."""
        _execute(self._generators, f"join {-(-per_second // len(self._generators))}")

    def disconnect(self) -> None:
        _execute(self._generators, "disconnect")

    def probe(self) -> None:
        """The writer also puts a key that no agent watches, until the next report."""
        _execute([self._writer], "probe")

    def write(self, count: int, interval_s: float) -> None:
        self._written += count
        _execute([self._writer], f"write {count} {round(interval_s * 1000)}", count * interval_s)

    def await_writes(self) -> None:
        if behind := sum(result["behind"] for result in _execute(self._generators, f"await {self._written}")):
            raise go_load.LoadFailed(f"{behind:.0f} agents lack writes after {DEADLINE_S} s")

    def intrude(self) -> float:
        """Each agent tries to change its neighbour's key and lease. Returns the number of calls that were not
        denied."""
        return sum(result["admitted"] for result in _execute(self._generators, "intrude"))

    def count_registered(self) -> float:
        """The number of agents whose key, and thus lease, exists."""
        return _execute([self._writer], "count")[0]["registered"]

    def report(self) -> dict[str, float]:
        """The `COUNTS` and `TIMINGS` since the last report; a timing is that of the slowest process."""
        results = _execute([self._writer, *self._generators], "report")
        counts = {name: sum(result[name] for result in results) for name in COUNTS}
        return counts | {name: max(result[name] for result in results) for name in TIMINGS}


def _execute(processes: Sequence[Process], command: str, duration_s: float = 0.0) -> list[dict[str, float]]:
    for process in processes:
        assert process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # reported below
            process.stdin.write(f"{command}\n".encode())
    results = []
    for process in processes:
        assert process.stdout is not None
        is_readable = select.select([process.stdout], [], [], duration_s + 2 * DEADLINE_S)[0]
        if not is_readable or not (line := process.stdout.readline()):
            raise go_load.LoadFailed(f"a generator {'exited' if is_readable else 'is stuck'} in `{command}`")
        results.append(json.loads(line))
    return results


@contextlib.contextmanager
def running_agents(
    count: int, endpoints: Sequence[str], writer_endpoints: Sequence[str], flags: Mapping[str, object]
) -> Iterator[Agents]:
    """The writer has a process of its own, so that its latency is not that of a busy generator."""
    with contextlib.ExitStack() as stack:

        def start(**own_flags: object) -> Process:
            all_flags = {**flags, **own_flags, "deadline": f"{DEADLINE_S}s"}
            command = [str(go_load.build("fleet")), *(f"-{name}={value}" for name, value in all_flags.items())]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        generators = [
            start(endpoints=",".join(endpoints), first=first, agents=min(AGENTS_PER_PROCESS, count - first))
            for first in range(0, count, AGENTS_PER_PROCESS)
        ]
        yield Agents(start(writer=",".join(writer_endpoints)), generators)
