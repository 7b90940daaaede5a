"""Generates cases from seeds, replays them, and shrinks those with a long step."""

import gc
import random
import tempfile
from pathlib import Path
from typing import NamedTuple

from tests.worst_step.actions import HISTORIES, KINDS, READS, WRITES
from tests.worst_step.member import MeasuredMember, Step, TooLong

REPLAYS = 3
"""A step's time is the least of these, because the machine only ever adds to it."""

HISTORY_CHANCES = {
    "keys": 0.9,
    "versions": 0.2,
    "large_values": 0.15,
    "long_keys": 0.15,
    "leases": 0.2,
    "drain": 0.5,
    "compact": 0.4,
    "restart": 0.3,
    "users": 0.3,
    "large_roles": 0.15,
    "watches": 0.3,
}
"""In the order in which they occur."""

READS_PER_CASE = 60
WRITES_PER_CASE = 8


class Action(NamedTuple):
    kind: str
    options: dict

    def __str__(self):
        return f"{self.kind}({', '.join(f'{name}={value!r}' for name, value in self.options.items())})"


class Find(NamedTuple):
    step: Step
    case: list[Action]
    """Its last action causes the step."""


def generate(seed):
    """A history, reads of it, and then writes."""
    rng = random.Random(seed)
    kinds = [kind for kind, chance in HISTORY_CHANCES.items() if rng.random() < chance]
    kinds += rng.choices(list(READS), k=READS_PER_CASE)
    kinds += rng.choices(list(WRITES), k=WRITES_PER_CASE)
    return [_draw(rng, kind) for kind in kinds]


def _draw(rng, kind):
    """Each count is twice as likely as the next lower one, since long steps are near the limits."""
    options = {}
    for name, values in KINDS[kind].options.items():
        weights = [2**position for position in range(len(values))] if name == "count" else None
        (options[name],) = rng.choices(values, weights)
    return Action(kind, options)


def replay(case):
    """The longest step of each action, on a new member. The list ends early after a write that takes too long."""
    steps = []
    gc.disable()  # as in a server, no full collection interrupts a step
    try:
        with tempfile.TemporaryDirectory() as directory:
            member = MeasuredMember(Path(directory))
            try:
                for action in case:
                    member.longest = Step()
                    KINDS[action.kind].run(member, **action.options)
                    steps.append(member.longest)
            except TooLong:
                steps.append(member.longest)
            finally:
                member.close()
    finally:
        gc.enable()
    return steps


def least_steps(case, floor_s, replay=replay):
    """Each action's least step of REPLAYS. Replays stop, and omit actions, where no step is above `floor_s`."""
    steps = replay(case)
    for _ in range(REPLAYS - 1):
        above = [position for position, step in enumerate(steps) if step.cpu_s > floor_s]
        if not above:
            break
        repeated = replay(case[: above[-1] + 1])
        steps = list(map(min, steps, repeated, strict=False))
    return steps


def finds_in(case, floor_s, replay=replay):
    """The actions' steps, the longest first. Only those above `floor_s` are sure to be the least of REPLAYS."""
    steps = least_steps(case, floor_s, replay)
    finds = [Find(step, case[: position + 1]) for position, step in enumerate(steps)]
    return sorted(finds, key=lambda find: find.step, reverse=True)


def shrink(find, bound_s, has_time, replay=replay):
    """Simplifies the case for as long as its last action has a step above the bound, and `has_time()`."""

    def last_step(case):
        least = None
        for _ in range(REPLAYS):
            steps = replay(case)
            if len(steps) < len(case) or steps[-1].cpu_s <= bound_s:
                return None
            least = min(least or steps[-1], steps[-1])
        return least

    rejected = []
    while has_time():
        case = next((case for case in _simpler_cases(find.case) if case not in rejected), None)
        if case is None:
            break
        if step := last_step(case):
            find = Find(step, case)
        else:
            rejected.append(case)
    return find


def _simpler_cases(case):
    """Those that gain most come first."""
    *earlier, last = case
    for kept in (HISTORIES, HISTORIES | WRITES):
        if len(needed := [action for action in earlier if action.kind in kept]) < len(earlier):
            yield [*needed, last]
    for position in reversed(range(len(earlier))):
        yield case[:position] + case[position + 1 :]
    for position, action in enumerate(case):
        for name, value in action.options.items():
            values = KINDS[action.kind].options[name]
            for simpler in values[: values.index(value)]:
                yield [*case[:position], Action(action.kind, action.options | {name: simpler}), *case[position + 1 :]]
