"""`kvorumctl get`, `put`, `del` and `compaction`. `txn` reuses their request builders."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Final

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, EXIT_BAD_FORMAT, CommandFailed, Invocation
from kvorum.base.cli.flags import ParsedFlags, parse_int64
from kvorum.base.quoting import quoted
from kvorum.ctl.session import Session, argument_bytes, as_command_errors, parse_key_range
from kvorum.ctl.text.printers import fields_delete, fields_put, fields_range, simple_delete, simple_put, simple_range
from kvorum.pb.plain import DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, to_protobuf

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

ValueReader = Callable[[], bytes]


def range_request(flags: ParsedFlags) -> RangeRequest:
    if flags.arguments and flags["keys-only"] and flags["count-only"]:
        raise CommandFailed(
            "`--keys-only` and `--count-only` cannot be set at the same time, choose one", EXIT_BAD_ARGUMENTS
        )
    key, end = parse_key_range(flags, "get")
    if flags["consistency"] not in ("l", "s"):
        raise CommandFailed(f"unknown consistency flag {quoted(flags['consistency'])}", EXIT_BAD_FORMAT)
    order = flags["order"]
    target = flags["sort-by"]
    if order.upper() not in _ORDERS:
        raise CommandFailed(f"bad sort order {order}", EXIT_BAD_FORMAT)
    if target.upper() not in _TARGETS:
        raise CommandFailed(f"bad sort target {target}", EXIT_BAD_FORMAT)
    for revision_kind in ("create", "mod"):
        minimum = flags[f"min-{revision_kind}-rev"]
        maximum = flags[f"max-{revision_kind}-rev"]
        if maximum and minimum > maximum:
            raise CommandFailed(
                f"--min-{revision_kind}-rev ({minimum}) is above --max-{revision_kind}-rev ({maximum})", EXIT_BAD_FORMAT
            )
    sorted_by = _TARGETS[target.upper()]
    sort_order = _ORDERS[order.upper()]
    if (sorted_by, sort_order) == (RangeRequest.KEY, RangeRequest.ASCEND):
        sort_order = RangeRequest.NONE  # the default order, in which the server can stop at the limit
    return RangeRequest(
        key=key,
        range_end=end,
        limit=flags["limit"],
        revision=max(0, flags["rev"]),
        sort_order=sort_order,
        sort_target=sorted_by,
        serializable=flags["consistency"] == "s",
        keys_only=flags["keys-only"],
        count_only=flags["count-only"],
        min_mod_revision=flags["min-mod-rev"],
        max_mod_revision=flags["max-mod-rev"],
        min_create_revision=flags["min-create-rev"],
        max_create_revision=flags["max-create-rev"],
    )


def put_request(flags: ParsedFlags, read_value: ValueReader) -> PutRequest:
    arguments = flags.arguments
    if not arguments:
        raise CommandFailed("put command needs 1 argument and input from stdin or 2 arguments", EXIT_BAD_ARGUMENTS)
    if flags["ignore-value"] and len(arguments) > 1:
        raise CommandFailed("put command needs only 1 argument when 'ignore-value' is set", EXIT_BAD_ARGUMENTS)
    if flags["ignore-value"]:
        content = b""
    elif len(arguments) > 1:
        content = argument_bytes(arguments[1])
    else:
        content = read_value()
        if not content:
            raise CommandFailed("put command needs 1 argument and input from stdin or 2 arguments", EXIT_BAD_ARGUMENTS)
    try:
        lease = parse_int64(flags["lease"], 16)
    except ValueError as error:
        raise CommandFailed(f"bad lease ID ({error}), expecting ID in Hex", EXIT_BAD_ARGUMENTS) from None
    return PutRequest(
        key=argument_bytes(arguments[0]),
        value=content,
        lease=lease,
        prev_kv=flags["prev-kv"],
        ignore_value=flags["ignore-value"],
        ignore_lease=flags["ignore-lease"],
    )


def delete_request(flags: ParsedFlags) -> DeleteRangeRequest:
    if len(flags.arguments) > 2:
        raise CommandFailed(
            "del command needs one argument as key and an optional argument as range_end", EXIT_BAD_ARGUMENTS
        )
    key, end = parse_key_range(flags, "del")
    return DeleteRangeRequest(key=key, range_end=end, prev_kv=flags["prev-kv"])


def get(invocation: Invocation) -> None:
    session = Session(invocation, is_short=True)
    flags = invocation.flags
    request = range_request(flags)
    session.check_format()
    if flags["count-only"] and session.format != "fields":
        raise CommandFailed("--count-only is only for `--write-out=fields`", EXIT_BAD_ARGUMENTS)
    if flags["print-value-only"] and session.format != "simple":
        raise CommandFailed("print-value-only is only for `--write-out=simple`", EXIT_BAD_ARGUMENTS)
    if flags["stream"]:
        _get_streamed(session, request)
        return
    reply: RangeResponse = session.call(request)
    session.show(reply, lambda: simple_range(reply, session.style), fields=lambda: fields_range(reply, session.style))


def _get_streamed(session: Session, request: RangeRequest) -> None:
    """Print keys as they stream in. Formats that include totals wait for the end."""
    from kvorum.client import api
    from kvorum.pb.rpc_pb2 import RangeResponse

    merged = RangeResponse()
    with as_command_errors():
        for reply in session.client.replies(api.RANGE_STREAM, to_protobuf(request), timeout=session.timeout_s):
            if session.format == "simple":
                session.write(simple_range(reply.range_response, session.style))
            else:
                merged.MergeFrom(reply.range_response)
    if session.format != "simple":
        session.show(merged, lambda: "", fields=lambda: fields_range(merged, session.style))


def put(invocation: Invocation) -> None:
    session = Session(invocation, is_short=True)
    reply = session.call(put_request(invocation.flags, lambda: _read_stdin_value(session)))
    session.show(reply, lambda: simple_put(reply, session.style), fields=lambda: fields_put(reply, session.style))


def _read_stdin_value(session: Session) -> bytes:
    if session.is_pretty and sys.stdin.isatty():
        sys.stderr.write("Type the value, then press Ctrl-D on an empty line.\n")
    return sys.stdin.buffer.read()


def delete(invocation: Invocation) -> None:
    session = Session(invocation, is_short=True)
    request = delete_request(invocation.flags)
    warn_about_range_delete(invocation.flags)
    reply = session.call(request)
    session.show(reply, lambda: simple_delete(reply, session.style), fields=lambda: fields_delete(reply, session.style))


def warn_about_range_delete(flags: ParsedFlags) -> None:
    """Warn and pause: `del a b` deletes the range [a, b), not two keys."""
    if len(flags.arguments) > 1 and not flags["range"]:
        import time

        first, end = flags.arguments[:2]
        sys.stderr.write(
            f"Warning: this deletes all keys from {quoted(first)} up to {quoted(end)}, not these two."
            " Pass --range to confirm, or press Ctrl-C now.\n"
        )
        sys.stderr.flush()
        time.sleep(DELETE_PAUSE_S)


def compaction(invocation: Invocation) -> None:
    from kvorum.pb.rpc_pb2 import CompactionRequest

    (text,) = invocation.require_arguments(1, "compaction command needs 1 argument")
    try:
        revision = parse_int64(text, 10)
    except ValueError as error:
        raise CommandFailed(str(error)) from None
    session = Session(invocation, is_short=True)
    session.call(CompactionRequest(revision=revision, physical=invocation.flags["physical"]))
    session.write(f"compacted revision {revision}\n")
