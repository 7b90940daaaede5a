"""`kvorumctl txn`: parses a transaction from standard input, as three blocks that each end with an empty line."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from typing import Final

from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation, UnknownCommand, find, flags_of
from kvorum.cli.flags import INT64_MAX, BadFlag, HelpRequested, parse, read_int
from kvorum.ctl.commands import DEL, GET, PUT
from kvorum.ctl.session import Session, raw
from kvorum.ctl.subcommands.kv import delete_request, put_request, range_request, warn_of_range
from kvorum.ctl.text import stdin
from kvorum.ctl.text.printers import fields_txn, simple_txn
from kvorum.ctl.text.stdin import EXIT_BAD_INPUT
from kvorum.ctl.text.tokenizer import unquoted, words
from kvorum.pb.plain import whole
from kvorum.pb.rpc_pb2 import Compare, RequestOp, TxnRequest, TxnResponse

BLOCKS: Final = ("compares:", "success requests (get, put, del):", "failure requests (get, put, del):")

_QUOTED: Final = r'"(?:\\.|[^"\\])*"|`[^`]*`'
_COMPARISON: Final = re.compile(
    rf"(?P<target>[^(]*)\((?P<key>{_QUOTED})\)\s+(?P<result>\S+)\s+(?P<value>{_QUOTED})", re.DOTALL
)
_RESULTS: Final = {"=": Compare.EQUAL, "!=": Compare.NOT_EQUAL, ">": Compare.GREATER, "<": Compare.LESS}
_NUMBERS: Final = {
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
    """A malformed input line."""

    def __init__(self, text: str, hint: str = "") -> None:
        super().__init__(text, EXIT_BAD_INPUT, hint)


def comparison(line: str) -> Compare:
    """`TARGET("KEY") OP "VALUE"`. Raises BadInput."""
    found = _COMPARISON.match(line)
    if found is None:
        raise BadInput(f"malformed comparison: {line}")
    target, result = found["target"], found["result"]
    try:
        key, value = (raw(_literal(found[part])) for part in ("key", "value"))
    except ValueError as error:
        raise BadInput(f"malformed comparison: {line} ({error})") from None
    if result not in _RESULTS:
        raise BadInput(f"malformed comparison: {line} (unknown operator {result}: expected = != < >)")
    if target in ("val", "value"):
        return Compare(result=_RESULTS[result], target=Compare.VALUE, key=key, value=value)
    if target not in _NUMBERS:
        raise BadInput(f"malformed comparison: {line} (unknown target {target})")
    field = _NUMBERS[target]
    try:
        base = 16 if field == "lease" else 10
        number = read_int(value.decode("utf-8", "replace"), -INT64_MAX - 1, INT64_MAX, "ParseInt", base)
    except ValueError as error:
        raise BadInput(f"invalid txn compare request: {line} ({error})") from None
    made = Compare(result=_RESULTS[result], target=_TARGETS[field], key=key)
    setattr(made, field, number)  # even 0, to set the oneof
    return made


def _literal(text: str) -> str:
    return text[1:-1] if text[0] == "`" else unquoted(text[1:-1])


def operation(line: str) -> RequestOp:
    """Parse a `get`, `put` or `del` line. Raises BadInput, or CommandFailed for invalid arguments."""
    try:
        said = words(line)
    except ValueError as error:
        raise BadInput(str(error)) from None
    if len(said) < 2:
        raise BadInput(f"invalid txn compare request: {line}")
    try:
        path, left = find(_REQUESTS, said)
        given = parse(flags_of(path), left)
    except (UnknownCommand, BadFlag, HelpRequested):
        raise BadInput(f"invalid txn request: {line}") from None
    command = path[-1]
    if command is GET:
        return RequestOp(request_range=whole(range_request(given)))
    if command is PUT:
        return RequestOp(request_put=whole(put_request(given, _no_value)))
    if command is DEL:
        request = delete_request(given)
        warn_of_range(given)
        return RequestOp(request_delete_range=whole(request))
    raise BadInput(f"invalid txn request: {line}")


_REQUESTS: Final = GET._replace(name="txn", run="", flags=(), arguments="", commands=(GET, PUT, DEL))


def _no_value() -> bytes:
    return b""


def read(lines: Iterator[str], say: Callable[[str], None]) -> TxnRequest:
    """Parse a transaction, passing each prompt to `say`. Raises BadInput and CommandFailed."""
    request = TxnRequest()
    say(BLOCKS[0])
    request.compare.extend([comparison(line) for line in _block(lines)])
    say(BLOCKS[1])
    request.success.extend([operation(line) for line in _block(lines)])
    say(BLOCKS[2])
    request.failure.extend([operation(line) for line in _block(lines)])
    return request


def _block(lines: Iterator[str]) -> Iterator[str]:
    for line in lines:
        if not line.endswith("\n"):
            break
        line = line.strip()
        if not line:
            return
        yield line
    raise BadInput("EOF", "The input has three blocks, and each must end with an empty line, including the last.")


def txn(call: Invocation) -> None:
    """Runs `txn`."""
    if call.given.arguments:
        raise CommandFailed("txn command does not accept argument", EXIT_BAD_ARGUMENTS)
    session = Session(call)
    session.check_format()
    interactive = call.given["interactive"] or sys.stdin.isatty()

    def say(what: str) -> None:
        if interactive:
            session.write(what + "\n")
            session.flush()

    reply: TxnResponse = session.ask(read(iter(stdin.line, ""), say))
    session.show(reply, lambda: simple_txn(reply, session.style), fields=lambda: fields_txn(reply, session.style))
