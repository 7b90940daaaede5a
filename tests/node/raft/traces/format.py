"""The trace files: a command with arguments, more lines of input, `----`, the output, an empty line.

Lines that begin with `#` between commands are comments. An output with empty lines stands between two `----` lines at
its begin and two at its end. A command goes on in the next line when its line ends in a backslash.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass

_ARGUMENT = re.compile(r"(?P<key>[^\s=()]+)(?P<value>=(?:\((?P<list>[^()]*)\)|(?P<single>(?!\()\S*)))?(?=\s|$)")


class BadTrace(Exception):
    """The file is not in the format."""


@dataclass(frozen=True, slots=True)
class Argument:
    """`key`, `key=value` or `key=(value,value)`."""

    key: str
    values: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Command:
    """One command of a trace, its line number, and its expected output."""

    line: int
    name: str
    arguments: tuple[Argument, ...]
    input: str
    expected: str

    def positional(self) -> list[str]:
        """The arguments without a value."""
        return [argument.key for argument in self.arguments if not argument.values]


def parse_line(text: str) -> tuple[str, tuple[Argument, ...]]:
    """A command and its arguments. Raises BadTrace."""
    name, _, rest = text.strip().partition(" ")
    arguments: list[Argument] = []
    position = 0
    rest = rest.strip()
    while position < len(rest):
        match = _ARGUMENT.match(rest, position)
        if match is None:
            raise BadTrace(f"cannot parse the arguments: {rest[position:]}")
        values: tuple[str, ...] = ()
        if match["list"] is not None:
            values = tuple(value for value in re.split(r"[,\s]+", match["list"].strip()) if value)
        elif match["value"] is not None:
            values = (match["single"],)
        arguments.append(Argument(match["key"], values))
        position = match.end()
        while position < len(rest) and rest[position].isspace():
            position += 1
    return name, tuple(arguments)


def parse(text: str) -> Iterator[Command]:
    """The commands of a file, in order. Raises BadTrace."""
    lines = text.split("\n")
    position = 0
    while position < len(lines):
        begin = position
        line = lines[position].strip()
        position += 1
        if not line or line.startswith("#"):
            continue
        while line.endswith("\\"):
            line = line[:-1].rstrip() + " " + lines[position].strip()
            position += 1
        name, arguments = parse_line(line)
        if name == "subtest":
            continue
        input_lines: list[str] = []
        while position < len(lines) and lines[position] != "----":
            input_lines.append(lines[position])
            position += 1
        if position == len(lines):
            raise BadTrace(f"line {begin + 1}: no ---- follows")
        position += 1
        expected: list[str] = []
        if position < len(lines) and lines[position] == "----":
            position += 1
            while lines[position : position + 2] != ["----", "----"]:
                if position >= len(lines):
                    raise BadTrace(f"line {begin + 1}: the output does not end")
                expected.append(lines[position])
                position += 1
            position += 2
        else:
            while position < len(lines) and lines[position].strip():
                expected.append(lines[position])
                position += 1
        yield Command(
            begin + 1, name, arguments, "\n".join(input_lines).strip(), "".join(f"{out}\n" for out in expected)
        )
