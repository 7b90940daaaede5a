"""`kvorumctl txn`: parses a transaction from standard input, as three blocks that each end with an empty line."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from typing import Final

from kvorum.base.cli.commands import (
    EXIT_BAD_ARGUMENTS,
    CommandFailed,
    Invocation,
    UnknownCommand,
    find_command,
    flags_of,
)
from kvorum.base.cli.flags import BadFlag, HelpRequested, parse, parse_int64
from kvorum.ctl.commands import DEL, GET, PUT
from kvorum.ctl.session import Session, argument_bytes
from kvorum.ctl.subcommands.data.kv import delete_request, put_request, range_request, warn_about_range_delete
from kvorum.ctl.text import stdin
from kvorum.ctl.text.printers import fields_txn, simple_txn
from kvorum.ctl.text.stdin import EXIT_BAD_INPUT
from kvorum.ctl.text.tokenizer import split_words, unquoted
from kvorum.pb.plain import to_protobuf
from kvorum.pb.rpc_pb2 import Compare, RequestOp, TxnRequest, TxnResponse

BLOCK_PROMPTS: Final = ("compares:", "success requests (get, put, del):", "failure requests (get, put, del):")

_QUOTED: Final = r'"(?:\\.|[^"\\])*"|`[^`]*`'
_COMPARISON: Final = re.compile(
    rf"(?P<target>[^(]*)\((?P<key>{_QUOTED})\)\s+(?P<result>\S+)\s+(?P<value>{_QUOTED})", re.DOTALL
)
_RESULTS: Final = {"=": Compare.EQUAL, "!=": Compare.NOT_EQUAL, ">": Compare.GREATER, "<": Compare.LESS}
_NUMERIC_FIELDS: Final = {
    **dict.fromkeys(("ver", "version"), "version"),
    **dict.fromkeys(("c", "create"), "create_revision"),
    **dict.fromkeys(("m", "mod"), "mod_revision"),
    "lease": "lease",
}
_TARGETS: Final = {
    "version": Compare.VERSION,
    "create_revision": Compare.CREATE,
    "mod_revision": Compare.MOD,
    "lease": Compare.LEASE,
}


class BadInput(CommandFailed):
    def __init__(self, text: str, hint: str = "") -> None:
        super().__init__(text, EXIT_BAD_INPUT, hint)


def parse_comparison(line: str) -> Compare:
    """`TARGET("KEY") OP "VALUE"`. Raises BadInput."""
    match = _COMPARISON.match(line)
    if match is None:
        raise BadInput(f"malformed comparison: {line}")
    target, result = match["target"], match["result"]
    try:
        key, value = (argument_bytes(_unquote_literal(match[part])) for part in ("key", "value"))
    except ValueError as error:
        raise BadInput(f"malformed comparison: {line} ({error})") from None
    if result not in _RESULTS:
        raise BadInput(f"malformed comparison: {line} (unknown operator {result}: expected = != < >)")
    if target in ("val", "value"):
        return Compare(result=_RESULTS[result], target=Compare.VALUE, key=key, value=value)
    if target not in _NUMERIC_FIELDS:
        raise BadInput(f"malformed comparison: {line} (unknown target {target})")
    field = _NUMERIC_FIELDS[target]
    try:
        base = 16 if field == "lease" else 10
        number = parse_int64(value.decode("utf-8", "replace"), base)
    except ValueError as error:
        raise BadInput(f"invalid txn compare request: {line} ({error})") from None
    compare = Compare(result=_RESULTS[result], target=_TARGETS[field], key=key)
    setattr(compare, field, number)  # even 0, to set the oneof
    return compare


def _unquote_literal(text: str) -> str:
    return text[1:-1] if text[0] == "`" else unquoted(text[1:-1])


def parse_operation(line: str) -> RequestOp:
    """Parse a `get`, `put` or `del` line. Raises BadInput, or CommandFailed for invalid arguments."""
    try:
        tokens = split_words(line)
    except ValueError as error:
        raise BadInput(str(error)) from None
    if len(tokens) < 2:
        raise BadInput(f"invalid txn compare request: {line}")
    try:
        path, remaining = find_command(_REQUESTS, tokens)
        flags = parse(flags_of(path), remaining)
    except UnknownCommand, BadFlag, HelpRequested:
        raise BadInput(f"invalid txn request: {line}") from None
    command = path[-1]
    if command is GET:
        return RequestOp(request_range=to_protobuf(range_request(flags)))
    if command is PUT:
        return RequestOp(request_put=to_protobuf(put_request(flags, _no_value)))
    if command is DEL:
        request = delete_request(flags)
        warn_about_range_delete(flags)
        return RequestOp(request_delete_range=to_protobuf(request))
    raise BadInput(f"invalid txn request: {line}")


_REQUESTS: Final = GET._replace(name="txn", run="", flags=(), arguments="", commands=(GET, PUT, DEL))


def _no_value() -> bytes:
    return b""


def parse_txn(lines: Iterator[str], prompt: Callable[[str], None]) -> TxnRequest:
    """Parse a transaction, passing each prompt to `prompt`. Raises BadInput and CommandFailed."""
    request = TxnRequest()
    prompt(BLOCK_PROMPTS[0])
    request.compare.extend([parse_comparison(line) for line in _read_block(lines)])
    prompt(BLOCK_PROMPTS[1])
    request.success.extend([parse_operation(line) for line in _read_block(lines)])
    prompt(BLOCK_PROMPTS[2])
    request.failure.extend([parse_operation(line) for line in _read_block(lines)])
    return request


def _read_block(lines: Iterator[str]) -> Iterator[str]:
    for line in lines:
        if not line.endswith("\n"):
            break
        line = line.strip()
        if not line:
            return
        yield line
    raise BadInput("EOF", "The input has three blocks, and each must end with an empty line, including the last.")


def txn(invocation: Invocation) -> None:
    if invocation.flags.arguments:
        raise CommandFailed("txn command does not accept argument", EXIT_BAD_ARGUMENTS)
    session = Session(invocation)
    session.check_format()
    interactive = invocation.flags["interactive"] or (session.is_pretty and sys.stdin.isatty())

    def prompt(text: str) -> None:
        if interactive:
            session.write(text + "\n")
            session.flush()

    reply: TxnResponse = session.call(parse_txn(iter(stdin.read_line, ""), prompt))
    session.show(reply, lambda: simple_txn(reply, session.style), fields=lambda: fields_txn(reply, session.style))
