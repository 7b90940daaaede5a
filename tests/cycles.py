"""Finds the reference cycles that a server leaves behind.

`python -m tests.cycles MODULE FLAGS` runs a server whose processes collect everything before they report their metrics,
and log the cycles.
"""

import gc
import json
import runpy
import sys
from collections import Counter
from types import FrameType, FunctionType, MethodType

from kvorum.base.runtime import collector

FOUND = "found reference cycles"


def describe_cycles(garbage):
    """Counts these unreachable objects by name, without those that a cycle only refers to."""
    referents = {id(item): set(map(id, gc.get_referents(item))) for item in garbage}
    while leaves := [key for key, others in referents.items() if referents.keys().isdisjoint(others)]:
        for key in leaves:
            del referents[key]
    return Counter(_name(item) for item in garbage if id(item) in referents)


def _name(item):
    if isinstance(item, FrameType):
        return f"{item.f_code.co_qualname}:{item.f_lineno}"
    return (item if isinstance(item, FunctionType | MethodType) else type(item)).__qualname__


def _serve():
    count, reported = collector._collected_objects, []

    def collect_and_count():
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        if gc.garbage:
            sys.stderr.write(json.dumps({"level": "warn", "msg": FOUND, "cycles": describe_cycles(gc.garbage)}) + "\n")
            reported.extend(gc.garbage)
            gc.garbage.clear()
        return count()

    collector._collected_objects = collect_and_count
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _serve()
