"""etcdctl's commands have colours, columns and prompts only with `-w pretty`, and kvorum's own on any terminal."""

import contextlib
import os
import pty
import subprocess

import pytest

from kvorum.ctl.subcommands.data.txn import BLOCK_PROMPTS
from tests.clients.etcdctl import environment
from tests.kvorum.ctl.side_by_side import KVORUMCTL, run
from tests.kvorum.ctl.terminals import read
from tests.servers import start_etcd
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(scope="module")
def server():
    with start_etcd() as server:
        assert run(KVORUMCTL, server, "put a 1").status == 0
        yield server


def read_to_end(main):
    """Needs the other side closed. One read may miss output that the kernel has not yet moved to this side."""
    out = b""
    with contextlib.suppress(OSError):
        while True:
            out += read(main)
    return out


def terminal_output(server, *arguments, **variables):
    """The output of a command on an 80-column terminal."""
    main, side = pty.openpty()
    try:
        variables = {**environment(), "TERM": "xterm", "COLUMNS": "80", **variables}
        variables = {name: value for name, value in variables.items() if value is not None}
        command = [*KVORUMCTL, f"--endpoints={server.address}", *arguments]
        with os.fdopen(side):
            subprocess.run(
                command, stdin=side, stdout=side, stderr=side, env=variables, check=False, timeout=DEADLINE_S
            )
        return read_to_end(main).decode().replace("\r\n", "\n")
    finally:
        os.close(main)


def type_on_terminal(server, *arguments, lines):
    """Types `lines` on a terminal all at once, and returns the lines that it shows."""
    main, side = pty.openpty()
    command = [*KVORUMCTL, f"--endpoints={server.address}", *arguments]
    process = subprocess.Popen(command, stdin=side, stdout=side, stderr=side, env=environment())
    os.close(side)
    for line in lines:
        os.write(main, line)
    out = read_to_end(main)
    assert process.wait(DEADLINE_S) == 0
    os.close(main)
    return out.decode().replace("\r", "").split("\n")


@pytest.mark.parametrize("line", ["get a --keys-only", "member list", "endpoint hashkv"])
def test_etcdctl_command_prints_the_same_on_a_terminal_as_in_a_pipe(server, line):
    assert terminal_output(server, *line.split()) == run(KVORUMCTL, server, line).out


def test_pretty_output_is_coloured_on_a_terminal_unless_no_color(server):
    assert terminal_output(server, "get", "a", "-w", "pretty") == "\x1b[36ma\x1b[m\n1\n"
    assert terminal_output(server, "get", "a", "-w", "pretty", NO_COLOR="1") == "a\n1\n"
    assert run(KVORUMCTL, server, "get a -w pretty").out == "a\n1\n"
    assert terminal_output(server, "get").startswith("Error: get command needs")


@pytest.mark.parametrize("term", [None, "dumb"])
def test_no_escape_sequences_without_a_capable_terminal(server, term):
    assert terminal_output(server, "get", "a", "-wpretty", TERM=term) == "a\n1\n"
    assert terminal_output(server, "get", TERM=term).startswith("Error: get command needs")
    top = terminal_output(server, "top", "--count=1", "--interval=10ms", TERM=term)
    assert server.name in top
    assert "\x1b" not in top


def test_pretty_output_uses_aligned_columns(server):
    head, row = terminal_output(server, "member", "list", "-wpretty", NO_COLOR="1", COLUMNS="200").splitlines()
    assert head.split() == ["ID", "STATUS", "NAME", "PEER", "ADDRS", "CLIENT", "ADDRS", "IS", "LEARNER"]
    assert row.split()[1:3] == ["started", "m1"]
    assert "\nis leader" in terminal_output(server, "endpoint", "status", KVORUMCTL_WRITE_OUT="pretty")
    assert terminal_output(server, "member", "list", "-w", "simple").count(", ") == 5


def test_put_and_txn_prompt_for_input_only_in_the_pretty_format(server):
    assert set(type_on_terminal(server, "put", "t", lines=[b"v\n", b"\x04"])) == {"v", "OK", ""}
    assert set(type_on_terminal(server, "txn", lines=[b"\n\n\n"])) == {"SUCCESS", ""}
    lines = type_on_terminal(server, "put", "t", "-wpretty", lines=[b"a value\n", b"\x04"])
    assert "Type the value, then press Ctrl-D on an empty line." in lines
    assert run(KVORUMCTL, server, "get t --print-value-only").out == "a value\n\n"
    lines = type_on_terminal(server, "txn", "-wpretty", lines=[b"\n", b"get t\n", b"\n", b"\n"])
    assert [line for line in lines if line.endswith(":")] == list(BLOCK_PROMPTS)
    assert "SUCCESS" in lines


def test_typed_password_is_not_echoed(server):
    main, side = pty.openpty()
    command = [*KVORUMCTL, f"--endpoints={server.address}", "user", "add", "u"]
    process = subprocess.Popen(command, stdin=side, stdout=side, stderr=side, env=environment())
    out = b""
    for prompt in (b"Password of u: ", b"confirmation: "):
        while not out.endswith(prompt):
            out += read(main)
        os.write(main, b"secret\n")
    assert process.wait(DEADLINE_S) == 0
    os.close(side)
    out += read_to_end(main)
    os.close(main)
    assert b"secret" not in out
    assert out.endswith(b"User u created\r\n")
