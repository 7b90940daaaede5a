"""Shell completion, in each shell that is installed on this machine."""

import os
import pty
import shutil
import subprocess
from pathlib import Path

import pytest

from kvorum.base.cli.completion import candidates
from kvorum.ctl.commands import ROOT
from loadtest.harness.launcher import wait_until
from tests.clients.etcdctl import environment
from tests.kvorum.ctl.side_by_side import KVORUMCTL
from tests.kvorum.ctl.terminals import read

pytestmark = [pytest.mark.live, pytest.mark.slow]

PROMPT = "type> "
RC_LINES = {
    "bash": "source <(kvorumctl completion bash)",
    "zsh": "autoload -U compinit; compinit -D -u; source <(kvorumctl completion zsh)",
}
TYPED = [
    ("endp\the\t-w js\t", "endpoint health -w json"),
    ("get a --write-out=j\t", "get a --write-out=json"),
    ("--cacert=cert\tcompl\tb\t", "--cacert=certificate completion bash"),
    ("snapshot save --cert cert\tcert\t", "snapshot save --cert certificate certificate"),
]
"""Pairs of typed keys and the completed command line."""


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("", "watch"),
        ("end", "endpoint"),
        ("endpoint ", "hashkv health status"),
        ("-w json endpoint h", "hashkv health"),
        ("get --pre", "--prefix"),
        ("get --prefix=f", "--prefix=false"),
        ("get a -w j", "json"),
        ("get a --write-out = j", "json"),
        ("role grant-permission r -w json read", "read readwrite"),
        ("role grant-permission r read r", ""),
        ("get --limit", "--limit"),
        ("get --limit ", ""),
        ("nothing ", ""),
    ],
)
def test_completion_offers_commands_flags_and_values(line, words):
    found = [word for word, _ in candidates(ROOT, line.split(" "))]
    assert set(words.split()) <= set(found)
    assert line == "" or " ".join(found) == words


@pytest.fixture
def folder(tmp_path):
    """The shells' working directory: a file, and a kvorumctl stub that completes like the real one and otherwise logs
    its arguments."""
    program = tmp_path / "bin" / "kvorumctl"
    program.parent.mkdir()
    program.write_text(
        f"""#!/bin/sh
        case "$1" in completion | __complete) exec {" ".join(KVORUMCTL)} "$@" ;; esac
        echo "$@" >> {tmp_path}/called
        """
    )
    program.chmod(0o755)
    (tmp_path / "certificate").touch()
    return tmp_path


def find_shell(name):
    """The path of the shell. Skips the test if it is not installed."""
    found = shutil.which(name)
    return found or pytest.skip(f"no {name} here")


def variables(folder):
    return environment() | {
        "PATH": f"{folder}/bin:{os.environ['PATH']}",
        "PYTHONPATH": str(Path.cwd()),
        "HOME": str(folder),
        "ZDOTDIR": str(folder),
        "PS1": PROMPT,
        "TERM": "dumb",
    }


@pytest.mark.parametrize("name", RC_LINES)
def test_tab_completion_works_in_interactive_bash_and_zsh(folder, name):
    program = find_shell(name)
    for file in (".bashrc", ".zshrc"):
        (folder / file).write_text(f"{RC_LINES[name]}\nPS1='{PROMPT}'\n")
    called = folder / "called"
    called.touch()
    main, side = pty.openpty()
    process = subprocess.Popen(
        [program, "-i"], stdin=side, stdout=side, stderr=side, cwd=folder, env=variables(folder), start_new_session=True
    )
    try:
        for number, (typed, _) in enumerate(TYPED, 1):
            out = b""
            while PROMPT.encode() not in out:
                out += read(main)
            os.write(main, f"kvorumctl {typed}\n".encode())
            wait_until(lambda number=number: called.read_text().count("\n") == number, f"{typed!r} to be run")
        assert called.read_text().splitlines() == [line for _, line in TYPED]
    finally:
        process.kill()
        process.wait()
        os.close(main)
        os.close(side)


def test_completion_script_works_in_fish(folder):
    lines = ["endpoint he", "get a --write-out=j", "--cacert=cert", "snapshot save cert"]
    script = "kvorumctl completion fish | source\n" + "".join(f"complete -C 'kvorumctl {line}'\n" for line in lines)
    command = [find_shell("fish"), "-c", script]
    output = subprocess.check_output(command, text=True, cwd=folder, env=variables(folder))
    assert [line.partition("\t")[0] for line in output.splitlines()] == [
        *("health", "--write-out=json", "--cacert=certificate", "certificate")
    ]


def test_completion_script_works_in_powershell(folder):
    lines = ["endpoint he", "get a --write-out=j", "completion "]
    script = "kvorumctl completion powershell | Out-String | Invoke-Expression\n" + "".join(
        f"(TabExpansion2 'kvorumctl {line}' {len(line) + 10}).CompletionMatches.CompletionText -join ' '\n"
        for line in lines
    )
    command = [find_shell("pwsh"), "-NoProfile", "-NonInteractive", "-Command", script]
    output = subprocess.check_output(
        command, text=True, cwd=folder, env=variables(folder) | {"DOTNET_SYSTEM_GLOBALIZATION_INVARIANT": "1"}
    )
    assert output.splitlines() == ["health", "--write-out=json", "bash fish powershell zsh"]
