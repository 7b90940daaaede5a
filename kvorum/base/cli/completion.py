"""Shell completion for the command-line tools. Each shell's script calls the program for candidates."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from typing import Final

from kvorum.base.cli.commands import (
    EXIT_FAILED,
    Command,
    CommandFailed,
    Invocation,
    UnknownCommand,
    find_command,
    flags_of,
)
from kvorum.base.cli.flags import BOOL, BadFlag, Flag, HelpRequested, parse

_BASH: Final = """\
_NAME() {
    local line
    COMPREPLY=()
    while IFS= read -r line; do
        COMPREPLY+=("${line%%$'\\t'*}")
    done < <(NAME __complete "${COMP_WORDS[@]:1:COMP_CWORD}" 2>/dev/null)
}
complete -o default -F _NAME NAME
"""

_ZSH: Final = """\
#compdef NAME
_NAME() {
    local -a found
    local line
    while IFS= read -r line; do
        found+=("${${line%%$'\\t'*}//:/\\\\:}:${line#*$'\\t'}")
    done < <(NAME __complete "${(@)words[2,CURRENT]}" 2>/dev/null)
    if (( $#found )); then
        _describe NAME found
    else
        compset -P '--*='
        _files
    fi
}
if [ "$funcstack[1]" = _NAME ]; then
    _NAME
else
    compdef _NAME NAME
fi
"""

_FISH: Final = """\
function __NAME_complete
    set -l words (commandline -opc)
    set -e words[1]
    set -l last (commandline -ct)
    set -l found (NAME __complete $words "$last" 2>/dev/null)
    if test (count $found) -gt 0
        printf '%s\\n' $found
    else
        set -l flag (string match -r -- '^--[^=]+=' "$last")
        __fish_complete_path (string replace -r -- '^--[^=]+=' '' "$last") | string replace -r -- '^' "$flag"
    end
end
complete -c NAME -f -a '(__NAME_complete)'
"""

_POWERSHELL: Final = """\
Register-ArgumentCompleter -Native -CommandName NAME -ScriptBlock {
    param($last, $line, $cursor)
    $words = @($line.CommandElements | Select-Object -Skip 1 |
        Where-Object { $_.Extent.EndOffset -lt $cursor } | ForEach-Object { "$_" })
    if (-not $last -and $PSNativeCommandArgumentPassing -in $null, 'Legacy') {
        $last = '""'  # an empty word would be left out
    }
    NAME __complete @words "$last" 2>$null | ForEach-Object {
        $word, $help = $_ -split "`t", 2
        if (-not $help) { $help = $word }
        [System.Management.Automation.CompletionResult]::new($word, $word, 'ParameterValue', $help)
    }
}
"""

SCRIPTS: Final = {"bash": _BASH, "zsh": _ZSH, "fish": _FISH, "powershell": _POWERSHELL}


def completion_command(program: str) -> Command:
    return Command(
        "completion",
        "Print a shell completion script.",
        "kvorum.base.cli.completion:completion",
        "|".join(SCRIPTS),
        long_help=(
            "Add the line for your shell to its startup file:\n"
            f"  bash        source <({program} completion bash)\n"
            f"  zsh         source <({program} completion zsh), after `autoload -U compinit; compinit`\n"
            f"  fish        {program} completion fish | source\n"
            f"  powershell  {program} completion powershell | Out-String | Invoke-Expression"
        ),
    )


def completion(invocation: Invocation) -> None:
    arguments = invocation.flags.arguments
    if len(arguments) != 1 or arguments[0] not in SCRIPTS:
        raise CommandFailed(f"completion needs one of {', '.join(SCRIPTS)}", EXIT_FAILED)
    sys.stdout.write(SCRIPTS[arguments[0]].replace("NAME", invocation.path[0].name))


def complete(root: Command, words: Sequence[str]) -> int:
    sys.stdout.write("".join(f"{word}\t{help}\n" for word, help in candidates(root, words)))
    return 0


def candidates(root: Command, words: Sequence[str]) -> list[tuple[str, str]]:
    """The (word, help) completions of the last word. Only bash splits `--name=value` into three words."""
    *before, last = words or [""]
    if last == "=" and before:
        before, last = [*before, "="], ""
    try:
        path, remaining = find_command(root, [word for word in before if word != "="])
    except UnknownCommand:
        return []
    if (completions := _flag_candidates(flags_of(path), before, last)) is not None:
        return completions
    if path[-1].commands:
        return _with_prefix(
            last, ((subcommand.name, subcommand.help) for subcommand in path[-1].commands if not subcommand.hidden)
        )
    return _with_prefix(last, ((word, "") for word in _positional_choices(path, remaining)))


def _flag_candidates(known: Iterable[Flag], before: Sequence[str], last: str) -> list[tuple[str, str]] | None:
    """Returns the completions of a flag's name or value, or None if the last word is neither."""
    flags = {f"--{flag.name}": flag for flag in known}
    flags |= {f"-{flag.short}": flag for flag in flags.values() if flag.short}
    if len(before) > 1 and before[-1] == "=":
        return _flag_values(flags.get(before[-2]), last)
    name, separator, value = last.partition("=")
    if separator and name in flags:
        return [(f"{name}={word}", help) for word, help in _flag_values(flags[name], value)]
    previous = flags.get(before[-1]) if before else None
    if previous is not None and previous.kind != BOOL:
        return _flag_values(previous, last)
    if last.startswith("-"):
        return _with_prefix(last, ((name, flag.help) for name, flag in flags.items() if name.startswith("--")))
    return None


def _positional_choices(path: Sequence[Command], before: Sequence[str]) -> list[str]:
    """The values for the next argument, if the usage line lists alternatives such as `read|write`."""
    try:
        index = len(parse(flags_of(path), before).arguments)
    except BadFlag, HelpRequested:
        return []
    placeholders = path[-1].arguments.split()[index : index + 1]
    return [word for placeholder in placeholders if "|" in placeholder for word in placeholder.split("|")]


def _flag_values(flag: Flag | None, prefix: str) -> list[tuple[str, str]]:
    if flag is None:
        return []
    return _with_prefix(prefix, ((value, "") for value in (("true", "false") if flag.kind == BOOL else flag.values)))


def _with_prefix(prefix: str, words: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    return sorted(word for word in words if word[0].startswith(prefix))
