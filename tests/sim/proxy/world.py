"""What all parts of a run share: time, the network, the trace and the counters."""

from __future__ import annotations

import traceback
from collections import Counter, defaultdict
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace

from tests.linearizability.history import History
from tests.sim.clock import MemberClock, Scheduler
from tests.sim.proxy.loop import SimulatedLoop
from tests.sim.proxy.sockets import Host, Listener
from tests.sim.worker import Worker


class World:
    def __init__(self, seed: int, directory: Path, *, traced: bool) -> None:
        self.scheduler = Scheduler(seed)
        self._seed = seed
        self.directory = directory
        self.traced = traced
        self.trace: list[str] = []
        self.problems: list[str] = []
        self.counts = Counter[str]()
        """How often each kind of operation and fault has occurred."""
        self.histories = defaultdict[int, History](History)
        """By the keyspace's lineage, which is 0 for the default keyspace."""
        self._listeners: dict[str, list[Listener]] = {}
        self._loops: list[SimulatedLoop] = []

    @property
    def now_s(self) -> float:
        return self.scheduler.now_s

    def random_of(self, actor: str) -> Random:
        """Each actor has its own sequence, so that a seed keeps its scenario when the product's timing changes."""
        return Random(f"{actor} of {self._seed}")

    def note(self, actor: str, text: str) -> None:
        self.trace.append(f"{self.now_s:11.6f} {actor} {text}")

    def count(self, actor: str, kind: str, details: object = "") -> None:
        self.counts[kind] += 1
        self.note(actor, f"{kind} {details}")

    def fail(self, actor: str, problem: str) -> None:
        """The run ends after the current event."""
        self.note(actor, f"PROBLEM: {problem}")
        self.problems.append(f"{actor}: {problem}")

    def new_process(self, name: str) -> SimulatedLoop:
        clock = MemberClock(self.scheduler, self.scheduler.random.uniform(0, 1e6), 1.0)
        owner = SimpleNamespace(alive=True, on_failure=self._on_error)
        return self.new_loop(name, Worker(name, owner, self.scheduler, clock), clock)

    def new_loop(self, name: str, worker: Worker, clock: MemberClock) -> SimulatedLoop:
        loop = SimulatedLoop(worker, clock, Host(self.scheduler, self._listeners), partial(self._on_error, name))
        self._loops.append(loop)
        return loop

    def close(self) -> None:
        for loop in self._loops:
            loop.kill()

    def _on_error(self, name: str, error: BaseException) -> None:
        self.fail(name, "".join(traceback.format_exception(error)))
