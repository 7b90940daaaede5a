"""Passwords and lines of standard input, as people and their programs write them."""

import io
import sys

import pytest

from kvorum.cli.commands import CommandFailed, parse_command_line, run
from kvorum.ctl.commands import ROOT
from kvorum.ctl.subcommands.auth import read_new_password
from kvorum.ctl.subcommands.txn import parse_txn
from kvorum.ctl.text.stdin import prompt_password, read_line

TXN = b'ver("a") = "1"\n\nput a "2"\n\n\n'


@pytest.fixture
def typed(monkeypatch):
    """Makes bytes the standard input."""
    return lambda given: monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(given)))


@pytest.mark.parametrize("given", [b"secret\n", b"secret", b"secret\r\n", b"\xef\xbb\xbfsecret\n", b"secret\n\n"])
def test_a_password(typed, given):
    typed(given)
    assert prompt_password("") == "secret"
    typed(given)
    assert read_new_password(parse_command_line(ROOT, ["user", "passwd", "u", "--interactive=false"]), "u") == "secret"


@pytest.mark.parametrize("given", [TXN, b"\xef\xbb\xbf" + TXN, TXN.replace(b"\n", b"\r\n")])
def test_a_transaction_behind_a_password(typed, given):
    typed(given)
    expected = parse_txn(iter(read_line, ""), str)
    typed(b"secret\n" + TXN)
    assert prompt_password("") == "secret"
    assert parse_txn(iter(read_line, ""), str) == expected
    assert len(expected.success) == 1


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_utf_16(typed, encoding):
    typed("\ufeffsecret\n".encode(encoding))
    with pytest.raises(CommandFailed, match="give it as UTF-8") as caught:
        read_line()
    assert caught.value.code == 3


def test_a_block_without_its_end(typed):
    typed(TXN.removesuffix(b"\n"))
    with pytest.raises(CommandFailed, match="EOF") as caught:
        parse_txn(iter(read_line, ""), str)
    assert "must end with an empty line" in caught.value.hint


@pytest.mark.parametrize("arguments", [["user", "get", "\udcff"], ["get", "a", "--user=\udcff:p"]])
def test_names_that_are_no_text(capsys, arguments):
    assert run(ROOT, ["--endpoints=unix:/does/not/exist", *arguments]) == 128
    assert capsys.readouterr().err.startswith("Error: names and passwords must be UTF-8")
