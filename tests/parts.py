"""Divides the full tier into parts of similar duration, by file. Each release runs the next part in CI."""

from pathlib import Path

TESTS = Path(__file__).parent

PARTS = {
    1: ("crash/", "damage/", "differential/"),
    2: ("identities/", "kvorum/"),
    3: ("clients/", "kvorum/ctl/", "kvorum/locust/", "kvorum/utl/"),
    4: ("node/",),
    5: ("ops/", ""),  # It also has all files that no other part lists.
    6: ("console/", "proxy/"),
    7: ("sim/",),
    8: ("kvorum/base/", "kvorum/server/", "loadtest/"),  # These share the compilation of Go's standard library.
    9: ("loadtest/stack/",),
}
"""Prefixes of paths in `tests`; the longest match decides. `.ci/run PART=N ARGS=--costs=30` shows the costs."""

_BY_PREFIX = {f"{TESTS}/{prefix}": number for number, prefixes in PARTS.items() for prefix in prefixes}


def part_of(path: Path) -> int:
    return _BY_PREFIX[max(filter(str(path).startswith, _BY_PREFIX), key=len, default=f"{TESTS}/")]
