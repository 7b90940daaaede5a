"""Makes each simulated member slice and park in its own way, and slowly enough for faults to hit parked requests."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from kvorum.base.runtime import memory
from kvorum.node.apply import shares
from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.apply.mvcc import steps, txn
from tests.sim.clock import Scheduler

_CHOICES: tuple[tuple[Any, str, tuple[Any, ...]], ...] = (
    (steps, "STEP_ROWS", (1, 2, 4, 10, 500)),
    (txn, "_MAX_POINT_LOOKUPS", (1, 4)),
    (shares, "SLICE_S", (0.0, 0.00005, 0.003, 0.003)),
    (memory.shares, "parked", (3_000, *(128 << 20,) * 9)),
)


def with_random_slices(
    run_once: Callable[[], float], machine: StateMachine, scheduler: Scheduler
) -> Callable[[], float]:
    random = Random(scheduler.random.random())
    step_parked_requests, max_step_s = machine.step_parked_requests, random.choice((0.001, 0.01, 0.03))

    originals = [(module, name, getattr(module, name)) for module, name, _ in _CHOICES]

    def slow_step(keyspace: Any) -> None:
        scheduler.elapsed_s += random.uniform(0.0, max_step_s)
        step_parked_requests(keyspace)

    def run_sliced() -> float:
        try:
            for module, name, values in _CHOICES:
                setattr(module, name, random.choice(values))
            return run_once()
        finally:
            for module, name, value in originals:
                setattr(module, name, value)

    machine.step_parked_requests = slow_step
    return run_sliced
