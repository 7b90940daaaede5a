"""Passwords and lines on standard input, with different line endings and encodings."""

import io
import sys

import pytest

from kvorum.base.cli.commands import CommandFailed, parse_command_line
from kvorum.base.cli.main import run
from kvorum.ctl.commands import ROOT
from kvorum.ctl.subcommands.data.txn import parse_txn
from kvorum.ctl.subcommands.security.auth import read_new_password
from kvorum.ctl.text.stdin import prompt_password, read_line

TXN = b'ver("a") = "1"\n\nput a "2"\n\n\n'


@pytest.fixture
def set_stdin(monkeypatch):
    """Returns a function that sets the bytes of standard input."""
    return lambda data: monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))


@pytest.mark.parametrize("data", [b"secret\n", b"secret", b"secret\r\n", b"\xef\xbb\xbfsecret\n", b"secret\n\n"])
def test_password_from_stdin_ignores_bom_and_line_ending(set_stdin, data):
    set_stdin(data)
    assert prompt_password("") == "secret"
    set_stdin(data)
    assert read_new_password(parse_command_line(ROOT, ["user", "passwd", "u", "--interactive=false"]), "u") == "secret"


@pytest.mark.parametrize("data", [TXN, b"\xef\xbb\xbf" + TXN, TXN.replace(b"\n", b"\r\n")])
def test_txn_is_read_from_stdin_after_the_password(set_stdin, data):
    set_stdin(data)
    expected = parse_txn(iter(read_line, ""), str)
    set_stdin(b"secret\n" + TXN)
    assert prompt_password("") == "secret"
    assert parse_txn(iter(read_line, ""), str) == expected
    assert len(expected.success) == 1


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_utf_16_stdin_is_rejected_with_a_hint(set_stdin, encoding):
    set_stdin("\ufeffsecret\n".encode(encoding))
    with pytest.raises(CommandFailed, match="give it as UTF-8") as caught:
        read_line()
    assert caught.value.code == 3


def test_txn_block_without_final_empty_line_fails_with_a_hint(set_stdin):
    set_stdin(TXN.removesuffix(b"\n"))
    with pytest.raises(CommandFailed, match="EOF") as caught:
        parse_txn(iter(read_line, ""), str)
    assert "must end with an empty line" in caught.value.hint


@pytest.mark.parametrize("arguments", [["user", "get", "\udcff"], ["get", "a", "--user=\udcff:p"]])
def test_non_utf8_user_name_is_rejected(capsys, arguments):
    assert run(ROOT, ["--endpoints=unix:/does/not/exist", *arguments]) == 128
    assert capsys.readouterr().err.startswith("Error: names and passwords must be UTF-8")
