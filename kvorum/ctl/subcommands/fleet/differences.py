"""The output of `kvorumctl render --dry-run`. It is pure."""

from __future__ import annotations

import difflib
import re
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Final

from kvorum.ctl.subcommands.fleet.tree import Files

MAX_COMPARISONS: Final = 30_000_000

_CONTROL: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


def differences(root: Path, installed: Files | None, wanted: Files) -> Iterator[str]:
    """The lines of a unified diff for a target that would change. Control characters are escaped."""
    if installed == wanted:
        yield f"{root} would get another owner or mode\n"
    before = installed or {}
    for path in sorted(before.keys() | wanted.keys()):
        if before.get(path) == wanted.get(path):
            continue
        name = _escaped(str(root / path)).replace("\n", "\\n")
        yield f"--- {name if path in before else '/dev/null'}\n"
        yield f"+++ {name if path in wanted else '/dev/null'}\n"
        for line in _hunks(_lines(before.get(path)), _lines(wanted.get(path))):
            yield line if line.endswith("\n") else f"{line}\n\\ No newline at end of file\n"


def _hunks(old: list[str], new: list[str]) -> list[str]:
    """A file that would take too long to compare is shown as replaced."""
    if _comparisons(old, new) <= MAX_COMPARISONS:
        return list(difflib.unified_diff(old, new))[2:]
    return [f"@@ -1,{len(old)} +1,{len(new)} @@\n", *(f"-{line}" for line in old), *(f"+{line}" for line in new)]


def _comparisons(old: list[str], new: list[str]) -> int:
    """Estimates difflib's worst case: for each change, it visits all pairs of equal lines but the most frequent."""
    changes = len(set(pairwise(old)) - set(pairwise(new)))
    counts = Counter(new)
    frequent = len(new) // 100 + 1
    pairs = sum(counts[line] for line in old if counts[line] <= frequent)
    return (changes + 1) * pairs


def _lines(content: bytes | None) -> list[str]:
    return re.findall(r"[^\n]*\n|[^\n]+", _escaped((content or b"").decode(errors="backslashreplace")))


def _escaped(text: str) -> str:
    return _CONTROL.sub(lambda match: f"\\x{ord(match[0]):02x}", text)
