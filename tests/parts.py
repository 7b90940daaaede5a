"""Divides the full tier into parts of similar duration, by file. Each release runs the next part in CI."""

from pathlib import Path

TESTS = Path(__file__).parent

PARTS = {
    1: ("",),
}
"""Prefixes of paths in `tests`; the longest match decides. `make test-part PART=N ARGS=--costs=30` shows the costs."""

_BY_PREFIX = {f"{TESTS}/{prefix}": number for number, prefixes in PARTS.items() for prefix in prefixes}


def part_of(path: Path) -> int:
    return _BY_PREFIX[max(filter(str(path).startswith, _BY_PREFIX), key=len, default=f"{TESTS}/")]
