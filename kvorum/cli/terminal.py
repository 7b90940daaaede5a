"""Terminal output of the command-line tools: colours, and columns that fit the width."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Final, TextIO

from kvorum.runtime.platforms import terminal_has_escapes

GREEN: Final = "32"
RED: Final = "31"
CYAN: Final = "36"
BOLD: Final = "1"


def supports_escapes(stream: TextIO) -> bool:
    """Whether it is a terminal that interprets ANSI escape sequences."""
    return stream.isatty() and terminal_has_escapes()


def has_colours(stream: TextIO) -> bool:
    """Whether it is a terminal whose user has nothing against colours."""
    return supports_escapes(stream) and not os.environ.get("NO_COLOR")


def painted(text: str, colour: str) -> str:
    """The text in a colour."""
    return f"\x1b[{colour}m{text}\x1b[m"


def columns(headings: Sequence[str], rows: Sequence[Sequence[str]], width: int, colours: bool) -> str:
    """Rows in aligned columns, without those that are empty. Where they are too wide, the rows stand side by side."""
    kept = [index for index in range(len(headings)) if any(row[index] for row in rows)]
    names = [headings[index] for index in kept]
    cells = [[row[index] for index in kept] for row in rows]
    upright = [[name.upper() for name in names], *cells]
    if _width(upright) <= width:
        return _aligned(upright, colours)
    per_block = len(rows)
    while per_block > 1 and _width(_turned(names, cells[:per_block])) > width:
        per_block -= 1
    blocks = [cells[start : start + per_block] for start in range(0, len(rows), per_block)]
    return "\n".join([_aligned(_turned(names, block), colours) for block in blocks])


def _turned(names: Sequence[str], rows: Sequence[Sequence[str]]) -> list[list[str]]:
    return [[name, *cells] for name, *cells in zip(names, *rows, strict=True)]


def _widths(lines: Sequence[Sequence[str]]) -> list[int]:
    return [max(map(len, column)) for column in zip(*lines, strict=True)]


def _width(lines: Sequence[Sequence[str]]) -> int:
    return sum(_widths(lines)) + 2 * (len(lines[0]) - 1)


def _aligned(lines: Sequence[Sequence[str]], colours: bool) -> str:
    widths = _widths(lines)
    written = [
        "  ".join([f"{cell:<{size}}" for cell, size in zip(line, widths, strict=True)]).rstrip() for line in lines
    ]
    if colours:
        written[0] = painted(written[0], BOLD)
    return "\n".join(written) + "\n"
