"""`kvorumctl get`, `put`, `del` and `compaction`. `txn` reuses their request builders."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Final

from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, EXIT_BAD_FORMAT, CommandFailed, Invocation
from kvorum.cli.flags import INT64_MAX, ParsedFlags, read_int
from kvorum.cli.quoting import quoted
from kvorum.ctl.session import Session, failed, raw
from kvorum.ctl.text.printers import (
    fields_delete,
    fields_put,
    fields_range,
    simple_delete,
    simple_put,
    simple_range,
)
from kvorum.pb.plain import DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, whole
from kvorum.ranges import FROM_KEY, end_of_prefix

_ORDERS: Final = {"": RangeRequest.NONE, "ASCEND": RangeRequest.ASCEND, "DESCEND": RangeRequest.DESCEND}
_TARGETS: Final = {
    "": RangeRequest.KEY,
    "KEY": RangeRequest.KEY,
    "CREATE": RangeRequest.CREATE,
    "MODIFY": RangeRequest.MOD,
    "VALUE": RangeRequest.VALUE,
    "VERSION": RangeRequest.VERSION,
}

DELETE_PAUSE_S: Final = 2.0
"""Delay before a range delete that may be unintended."""

Value = Callable[[], bytes]
"""Reads the value if it is not an argument."""


def span(given: ParsedFlags, command: str) -> tuple[bytes, bytes]:
    """The key and the range end that arguments and flags name."""
    arguments = given.arguments
    if not arguments:
        raise CommandFailed(
            f"{command} command needs one argument as key and an optional argument as range_end", EXIT_BAD_ARGUMENTS
        )
    if given["prefix"] and given["from-key"]:
        raise CommandFailed(
            "`--prefix` and `--from-key` cannot be set at the same time, choose one", EXIT_BAD_ARGUMENTS
        )
    key = raw(arguments[0])
    if len(arguments) > 1:
        if given["prefix"] or given["from-key"]:
            raise CommandFailed(
                "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
                EXIT_BAD_ARGUMENTS,
            )
        return key, raw(arguments[1])
    if given["from-key"] or (given["prefix"] and not key):
        return key or b"\0", FROM_KEY
    return key, end_of_prefix(key) if given["prefix"] else b""


def range_request(given: ParsedFlags) -> RangeRequest:
    """Build the request for `get`."""
    if given.arguments and given["keys-only"] and given["count-only"]:
        raise CommandFailed(
            "`--keys-only` and `--count-only` cannot be set at the same time, choose one", EXIT_BAD_ARGUMENTS
        )
    key, end = span(given, "get")
    if given["consistency"] not in ("l", "s"):
        raise CommandFailed(f"unknown consistency flag {quoted(given['consistency'])}", EXIT_BAD_FORMAT)
    order, target = given["order"], given["sort-by"]
    if order.upper() not in _ORDERS:
        raise CommandFailed(f"bad sort order {order}", EXIT_BAD_FORMAT)
    if target.upper() not in _TARGETS:
        raise CommandFailed(f"bad sort target {target}", EXIT_BAD_FORMAT)
    for what in ("create", "mod"):
        least, most = given[f"min-{what}-rev"], given[f"max-{what}-rev"]
        if most and least > most:
            raise CommandFailed(f"--min-{what}-rev ({least}) is above --max-{what}-rev ({most})", EXIT_BAD_FORMAT)
    sorted_by, sort_order = _TARGETS[target.upper()], _ORDERS[order.upper()]
    if (sorted_by, sort_order) == (RangeRequest.KEY, RangeRequest.ASCEND):
        sort_order = RangeRequest.NONE  # the default order, in which the server can stop at the limit
    return RangeRequest(
        key=key,
        range_end=end,
        limit=given["limit"],
        revision=max(0, given["rev"]),
        sort_order=sort_order,
        sort_target=sorted_by,
        serializable=given["consistency"] == "s",
        keys_only=given["keys-only"],
        count_only=given["count-only"],
        min_mod_revision=given["min-mod-rev"],
        max_mod_revision=given["max-mod-rev"],
        min_create_revision=given["min-create-rev"],
        max_create_revision=given["max-create-rev"],
    )


def put_request(given: ParsedFlags, value: Value) -> PutRequest:
    """Build the request for `put`. Calls `value` if the value is not an argument."""
    arguments = given.arguments
    if not arguments:
        raise CommandFailed("put command needs 1 argument and input from stdin or 2 arguments", EXIT_BAD_ARGUMENTS)
    if given["ignore-value"] and len(arguments) > 1:
        raise CommandFailed("put command needs only 1 argument when 'ignore-value' is set", EXIT_BAD_ARGUMENTS)
    if given["ignore-value"]:
        content = b""
    elif len(arguments) > 1:
        content = raw(arguments[1])
    else:
        content = value()
        if not content:
            raise CommandFailed("put command needs 1 argument and input from stdin or 2 arguments", EXIT_BAD_ARGUMENTS)
    try:
        lease = read_int(given["lease"], -INT64_MAX - 1, INT64_MAX, "ParseInt", 16)
    except ValueError as error:
        raise CommandFailed(f"bad lease ID ({error}), expecting ID in Hex", EXIT_BAD_ARGUMENTS) from None
    return PutRequest(
        key=raw(arguments[0]),
        value=content,
        lease=lease,
        prev_kv=given["prev-kv"],
        ignore_value=given["ignore-value"],
        ignore_lease=given["ignore-lease"],
    )


def delete_request(given: ParsedFlags) -> DeleteRangeRequest:
    """Build the request for `del`."""
    if len(given.arguments) > 2:
        raise CommandFailed(
            "del command needs one argument as key and an optional argument as range_end", EXIT_BAD_ARGUMENTS
        )
    key, end = span(given, "del")
    return DeleteRangeRequest(key=key, range_end=end, prev_kv=given["prev-kv"])


def get(call: Invocation) -> None:
    """Runs `get`."""
    session = Session(call)
    given = call.given
    request = range_request(given)
    session.check_format()
    if given["count-only"] and session.format != "fields":
        raise CommandFailed("--count-only is only for `--write-out=fields`", EXIT_BAD_ARGUMENTS)
    if given["print-value-only"] and session.format != "simple":
        raise CommandFailed("print-value-only is only for `--write-out=simple`", EXIT_BAD_ARGUMENTS)
    if given["stream"]:
        _get_in_pieces(session, request)
        return
    reply: RangeResponse = session.ask(request)
    session.show(reply, lambda: simple_range(reply, session.style), fields=lambda: fields_range(reply, session.style))


def _get_in_pieces(session: Session, request: RangeRequest) -> None:
    """Print keys as they stream in. Formats that include totals wait for the end."""
    from kvorum import EtcdError
    from kvorum.client import api
    from kvorum.pb.rpc_pb2 import RangeResponse

    found = RangeResponse()
    try:
        for reply in session.client.replies(api.RANGE_STREAM, whole(request), timeout=session.timeout_s):
            if session.format == "simple":
                session.write(simple_range(reply.range_response, session.style))
            else:
                found.MergeFrom(reply.range_response)
    except EtcdError as error:
        raise failed(error) from None
    if session.format != "simple":
        session.show(found, lambda: "", fields=lambda: fields_range(found, session.style))


def put(call: Invocation) -> None:
    """Runs `put`."""
    session = Session(call)
    reply = session.ask(put_request(call.given, _typed_value))
    session.show(reply, lambda: simple_put(reply, session.style), fields=lambda: fields_put(reply, session.style))


def _typed_value() -> bytes:
    if sys.stdin.isatty():
        sys.stderr.write("Type the value, then press Ctrl-D on an empty line.\n")
    return sys.stdin.buffer.read()


def delete(call: Invocation) -> None:
    """Runs `del`."""
    session = Session(call)
    request = delete_request(call.given)
    warn_of_range(call.given)
    reply = session.ask(request)
    session.show(reply, lambda: simple_delete(reply, session.style), fields=lambda: fields_delete(reply, session.style))


def warn_of_range(given: ParsedFlags) -> None:
    """Warn and pause: `del a b` deletes the range [a, b), not two keys."""
    if len(given.arguments) > 1 and not given["range"]:
        import time

        first, end = given.arguments[:2]
        sys.stderr.write(
            f"Warning: this deletes all keys from {quoted(first)} up to {quoted(end)}, not these two."
            " Pass --range to confirm, or press Ctrl-C now.\n"
        )
        sys.stderr.flush()
        time.sleep(DELETE_PAUSE_S)


def compaction(call: Invocation) -> None:
    """Runs `compaction`."""
    from kvorum.pb.rpc_pb2 import CompactionRequest

    arguments = call.given.arguments
    if len(arguments) != 1:
        raise CommandFailed("compaction command needs 1 argument", EXIT_BAD_ARGUMENTS)
    try:
        revision = read_int(arguments[0], -INT64_MAX - 1, INT64_MAX, "ParseInt", 10)
    except ValueError as error:
        raise CommandFailed(str(error)) from None
    session = Session(call)
    session.ask(CompactionRequest(revision=revision, physical=call.given["physical"]))
    session.write(f"compacted revision {revision}\n")
