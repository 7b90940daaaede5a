"""The output of `kvorumctl render --dry-run`. It is pure."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from kvorum.ctl.subcommands.fleet.tree import Files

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
        for line in list(difflib.unified_diff(_lines(before.get(path)), _lines(wanted.get(path))))[2:]:
            yield line if line.endswith("\n") else f"{line}\n\\ No newline at end of file\n"


def _lines(content: bytes | None) -> list[str]:
    return re.findall(r"[^\n]*\n|[^\n]+", _escaped((content or b"").decode(errors="backslashreplace")))


def _escaped(text: str) -> str:
    return _CONTROL.sub(lambda match: f"\\x{ord(match[0]):02x}", text)
