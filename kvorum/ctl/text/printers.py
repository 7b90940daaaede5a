"""Prints keys, values and events in kvorumctl's `simple` and `fields` output formats."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum.cli.quoting import quoted
from kvorum.cli.terminal import CYAN, GREEN, RED, painted

if TYPE_CHECKING:
    from kvorum.pb.mvcc_pb2 import Event, KeyValue
    from kvorum.pb.rpc_pb2 import (
        DeleteRangeResponse,
        PutResponse,
        RangeResponse,
        ResponseHeader,
        ResponseOp,
        TxnResponse,
        WatchResponse,
    )

TYPES: Final = ("PUT", "DELETE")
"""Indexed by enum value."""


class Style(NamedTuple):
    """Output options for bytes and IDs."""

    hex: bool = False
    value_only: bool = False
    colours: bool = False

    def raw(self, text: bytes) -> bytes:
        """A key or a value in the format `simple`."""
        return "".join([f"\\x{byte:02x}" for byte in text]).encode() if self.hex else text

    def painted(self, line: bytes, colour: str) -> bytes:
        """A line in a colour, on a terminal."""
        return b"\x1b[%sm%s\x1b[m" % (colour.encode(), line)

    def id(self, number: int) -> str:
        """A cluster's or a member's id in the format `fields`."""
        return f"{number:x}" if self.hex else str(number)

    def lease(self, number: int) -> str:
        """A lease's id in the format `fields`."""
        return f"{number:016x}" if self.hex else str(number)


def simple_pair(pair: KeyValue, style: Style) -> bytes:
    """A key and its value, a line each."""
    value = style.raw(pair.value) + b"\n"
    if style.value_only:
        return value
    key = style.raw(pair.key)
    return (style.painted(key, CYAN) if style.colours else key) + b"\n" + value


def _simple_pairs(pairs: Iterable[KeyValue], style: Style) -> bytes:
    return b"".join([simple_pair(pair, style) for pair in pairs])


def simple_range(reply: RangeResponse, style: Style) -> bytes:
    return _simple_pairs(reply.kvs, style)


def simple_put(reply: PutResponse, style: Style) -> bytes:
    return b"OK\n" + (simple_pair(reply.prev_kv, style) if reply.HasField("prev_kv") else b"")


def simple_delete(reply: DeleteRangeResponse, style: Style) -> bytes:
    return b"%d\n" % reply.deleted + _simple_pairs(reply.prev_kvs, style)


def simple_txn(reply: TxnResponse, style: Style) -> bytes:
    parts = [b"SUCCESS\n" if reply.succeeded else b"FAILURE\n"]
    for one in reply.responses:
        parts += [b"\n", _simple_op(one, style)]
    return b"".join(parts)


def _simple_op(one: ResponseOp, style: Style) -> bytes:
    kind = one.WhichOneof("response")
    if kind == "response_range":
        return simple_range(one.response_range, style)
    if kind == "response_put":
        return simple_put(one.response_put, style)
    if kind == "response_delete_range":
        return simple_delete(one.response_delete_range, style)
    return simple_txn(one.response_txn, style)


def simple_events(events: Iterable[Event], style: Style) -> bytes:
    parts = []
    for event in events:
        name = TYPES[event.type]
        parts.append((painted(name, GREEN if event.type == 0 else RED) if style.colours else name).encode() + b"\n")
        if event.HasField("prev_kv"):
            parts.append(simple_pair(event.prev_kv, style))
        parts.append(simple_pair(event.kv, style))
    return b"".join(parts)


def fields_header(header: ResponseHeader, style: Style) -> str:
    """The lines of a header; the revision is left out where there is none."""
    revision = f'"Revision" : {header.revision}\n' if header.revision else ""
    return (
        f'"ClusterID" : {style.id(header.cluster_id)}\n"MemberID" : {style.id(header.member_id)}\n'
        f'{revision}"RaftTerm" : {header.raft_term}\n'
    )


def fields_pair(pair: KeyValue, style: Style, before: str = "") -> str:
    """The fields of a key-value pair, each name prefixed with `before`."""
    return (
        f'"{before}Key" : {quoted(pair.key)}\n'
        f'"{before}CreateRevision" : {pair.create_revision}\n'
        f'"{before}ModRevision" : {pair.mod_revision}\n'
        f'"{before}Version" : {pair.version}\n'
        f'"{before}Value" : {quoted(pair.value)}\n'
        f'"{before}Lease" : {style.lease(pair.lease)}\n'
    )


def truth(value: bool) -> str:
    """A boolean as Go prints it."""
    return "true" if value else "false"


def fields_range(reply: RangeResponse, style: Style) -> str:
    pairs = "".join([fields_pair(pair, style) for pair in reply.kvs])
    return f'{fields_header(reply.header, style)}{pairs}"More" : {truth(reply.more)}\n"Count" : {reply.count}\n'


def fields_put(reply: PutResponse, style: Style) -> str:
    previous = fields_pair(reply.prev_kv, style, "Prev") if reply.HasField("prev_kv") else ""
    return fields_header(reply.header, style) + previous


def fields_delete(reply: DeleteRangeResponse, style: Style) -> str:
    previous = "".join([fields_pair(pair, style, "Prev") for pair in reply.prev_kvs])
    return f'{fields_header(reply.header, style)}"Deleted" : {reply.deleted}\n{previous}'


def fields_txn(reply: TxnResponse, style: Style) -> str:
    parts = [fields_header(reply.header, style), f'"Succeeded" : {truth(reply.succeeded)}\n']
    for one in reply.responses:
        kind = one.WhichOneof("response")
        if kind == "response_range":
            parts.append(fields_range(one.response_range, style))
        elif kind == "response_put":
            parts.append(fields_put(one.response_put, style))
        elif kind == "response_delete_range":
            parts.append(fields_delete(one.response_delete_range, style))
        else:
            parts.append(fields_txn(one.response_txn, style))
    return "".join(parts)


def fields_events(reply: WatchResponse, style: Style) -> str:
    parts = [fields_header(reply.header, style)]
    for event in reply.events:
        parts.append(f'"Type" : {TYPES[event.type]}\n')
        if event.HasField("prev_kv"):
            parts.append(fields_pair(event.prev_kv, style, "Prev"))
        parts.append(fields_pair(event.kv, style))
    return "".join(parts)
