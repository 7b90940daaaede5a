"""Generates --help output from command and flag definitions."""

from collections.abc import Iterable, Sequence

from kvorum.cli.commands import Command
from kvorum.cli.flags import BOOL, DURATION, STRING, STRINGS, Flag


def page(path: Sequence[Command]) -> str:
    """The full help of a command or group: description, subcommands and flags."""
    command = path[-1]
    parts = [f"{command.help}\n"]
    if command.more:
        parts.append(f"{command.more.strip()}\n")
    parts.append(usage(path))
    if len(path) == 1 and not command.run:
        name = path[0].name
        parts.append(f"Run `{name} COMMAND --help` for help on a command, `{name} options` for the global flags.\n")
    elif len(path) > 1 and path[0].flags:
        parts.append(f"For the global flags, run: {path[0].name} options\n")
    return "\n".join(parts)


def usage(path: Sequence[Command]) -> str:
    """A command's usage line, subcommands and flags."""
    command = path[-1]
    words = [" ".join(one.name for one in path)]
    own = [flag for one in path[1:] for flag in one.flags]
    if command.commands:
        words.append("COMMAND")
    if own:
        words.append("[flags]")
    if command.arguments:
        words.append(command.arguments)
    text = f"Usage: {' '.join(words)}\n"
    if command.commands:
        text += "\nCommands:\n" + _aligned((one.name, one.help) for one in command.commands if not one.hidden)
    if own:
        text += "\nFlags:\n" + options(own)
    return text


def options(flags: Iterable[Flag]) -> str:
    """A line for each flag."""
    return _aligned((_left(flag), _right(flag)) for flag in sorted(flags))


def _left(flag: Flag) -> str:
    short = f"-{flag.short}, " if flag.short else "    "
    kind = "" if flag.kind == BOOL else f" {flag.kind}"
    return f"{short}--{flag.name}{kind}"


def _right(flag: Flag) -> str:
    default = flag.default
    if not default:
        return flag.help
    if flag.kind == DURATION:
        from kvorum.durations import format_duration

        default = format_duration(default)
    elif flag.kind == STRINGS:
        default = ",".join(default)
    elif flag.kind == STRING:
        default = f'"{default}"'
    elif flag.kind == BOOL:
        default = "true"
    return f"{flag.help} (default {default})"


def _aligned(lines: Iterable[tuple[str, str]]) -> str:
    pairs = list(lines)
    width = max((len(left) for left, _ in pairs), default=0)
    return "".join(f"  {left:<{width}}  {right}\n" for left, right in pairs)
