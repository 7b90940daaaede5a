"""Generates --help output from command and flag definitions."""

from collections.abc import Iterable, Sequence

from kvorum.base.cli.commands import Command
from kvorum.base.cli.flags import BOOL, DURATION, STRING, STRINGS, Flag


def help_page(path: Sequence[Command]) -> str:
    command = path[-1]
    parts = [f"{command.help}\n"]
    if command.long_help:
        parts.append(f"{command.long_help.strip()}\n")
    parts.append(usage(path))
    if lines := examples(path) if len(path) > 1 else []:
        parts.append(f"Example{'s' * (len(lines) > 1)}:\n" + "".join(f"  {line}\n" for line in lines))
    if len(path) == 1 and not command.run:
        name = path[0].name
        parts.append(f"Run `{name} COMMAND --help` for help on a command, `{name} options` for the global flags.\n")
    elif len(path) > 1 and path[0].flags:
        parts.append(f"For the global flags, run: {path[0].name} options\n")
    return "\n".join(parts)


def examples(path: Sequence[Command]) -> list[str]:
    """The command's example, or those of a group's commands."""
    if (arguments := path[-1].example) is not None:
        return [" ".join([*(command.name for command in path), arguments]).rstrip()]
    return [line for child in path[-1].commands for line in examples((*path, child))]


def usage(path: Sequence[Command]) -> str:
    command = path[-1]
    words = [" ".join(ancestor.name for ancestor in path)]
    own_flags = [flag for ancestor in path[1:] for flag in ancestor.flags]
    if command.commands:
        words.append("COMMAND")
    if own_flags:
        words.append("[flags]")
    if command.arguments:
        words.append(command.arguments)
    text = f"Usage: {' '.join(words)}\n"
    children = [child for child in command.commands if not child.hidden]
    for section in dict.fromkeys(child.section for child in children):
        rows = [(child.name, child.help) for child in children if child.section == section]
        text += f"\n{section}:\n{align_columns(rows)}"
    if own_flags:
        text += "\nFlags:\n" + format_flags(own_flags)
    return text


def format_flags(flags: Iterable[Flag]) -> str:
    return align_columns((_flag_signature(flag), _flag_description(flag)) for flag in sorted(flags))


def _flag_signature(flag: Flag) -> str:
    short = f"-{flag.short}, " if flag.short else "    "
    kind = "" if flag.kind == BOOL else f" {flag.kind}"
    return f"{short}--{flag.name}{kind}"


def _flag_description(flag: Flag) -> str:
    default = flag.default
    if not default:
        return flag.help
    if flag.kind == DURATION:
        from kvorum.base.durations import format_duration

        default = format_duration(default)
    elif flag.kind == STRINGS:
        default = ",".join(default)
    elif flag.kind == STRING:
        default = f'"{default}"'
    elif flag.kind == BOOL:
        default = "true"
    return f"{flag.help} (default {default})"


def align_columns(lines: Iterable[tuple[str, str]]) -> str:
    pairs = list(lines)
    width = max((len(left) for left, _ in pairs), default=0)
    return "".join(f"  {left:<{width}}  {right}\n" for left, right in pairs)
