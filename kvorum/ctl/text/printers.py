"""Prints keys, values and events in kvorumctl's `simple` and `fields` output formats."""

from __future__ import annotations

from binascii import hexlify
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum.base.cli.terminal import CYAN, GREEN, RED, colourize
from kvorum.base.quoting import quoted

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

EVENT_TYPE_NAMES: Final = ("PUT", "DELETE")


class Style(NamedTuple):
    hex: bool = False
    value_only: bool = False
    colours: bool = False

    def format_bytes(self, text: bytes) -> bytes:
        if not self.hex or not text:
            return text
        return b"\\x" + hexlify(text, " ").replace(b" ", b"\\x")

    def colourize(self, line: bytes, colour: str) -> bytes:
        return b"\x1b[%sm%s\x1b[m" % (colour.encode(), line)

    def format_id(self, number: int) -> str:
        return f"{number:x}" if self.hex else str(number)

    def format_lease(self, number: int) -> str:
        return f"{number:016x}" if self.hex else str(number)


def simple_pair(pair: KeyValue, style: Style) -> bytes:
    value = style.format_bytes(pair.value) + b"\n"
    if style.value_only:
        return value
    key = style.format_bytes(pair.key)
    return (style.colourize(key, CYAN) if style.colours else key) + b"\n" + value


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
    for op_response in reply.responses:
        parts += [b"\n", _simple_op(op_response, style)]
    return b"".join(parts)


def _simple_op(op_response: ResponseOp, style: Style) -> bytes:
    kind = op_response.WhichOneof("response")
    if kind == "response_range":
        return simple_range(op_response.response_range, style)
    if kind == "response_put":
        return simple_put(op_response.response_put, style)
    if kind == "response_delete_range":
        return simple_delete(op_response.response_delete_range, style)
    return simple_txn(op_response.response_txn, style)


def simple_events(events: Iterable[Event], style: Style) -> bytes:
    parts = []
    for event in events:
        name = EVENT_TYPE_NAMES[event.type]
        parts.append((colourize(name, GREEN if event.type == 0 else RED) if style.colours else name).encode() + b"\n")
        if event.HasField("prev_kv"):
            parts.append(simple_pair(event.prev_kv, style))
        parts.append(simple_pair(event.kv, style))
    return b"".join(parts)


def fields_header(header: ResponseHeader, style: Style) -> str:
    revision = f'"Revision" : {header.revision}\n' if header.revision else ""
    return (
        f'"ClusterID" : {style.format_id(header.cluster_id)}\n"MemberID" : {style.format_id(header.member_id)}\n'
        f'{revision}"RaftTerm" : {header.raft_term}\n'
    )


def fields_pair(pair: KeyValue, style: Style, name_prefix: str = "") -> str:
    return (
        f'"{name_prefix}Key" : {quoted(pair.key)}\n'
        f'"{name_prefix}CreateRevision" : {pair.create_revision}\n'
        f'"{name_prefix}ModRevision" : {pair.mod_revision}\n'
        f'"{name_prefix}Version" : {pair.version}\n'
        f'"{name_prefix}Value" : {quoted(pair.value)}\n'
        f'"{name_prefix}Lease" : {style.format_lease(pair.lease)}\n'
    )


def format_bool(value: bool) -> str:
    return "true" if value else "false"


def fields_range(reply: RangeResponse, style: Style) -> str:
    pairs = "".join([fields_pair(pair, style) for pair in reply.kvs])
    return f'{fields_header(reply.header, style)}{pairs}"More" : {format_bool(reply.more)}\n"Count" : {reply.count}\n'


def fields_put(reply: PutResponse, style: Style) -> str:
    previous = fields_pair(reply.prev_kv, style, "Prev") if reply.HasField("prev_kv") else ""
    return fields_header(reply.header, style) + previous


def fields_delete(reply: DeleteRangeResponse, style: Style) -> str:
    previous = "".join([fields_pair(pair, style, "Prev") for pair in reply.prev_kvs])
    return f'{fields_header(reply.header, style)}"Deleted" : {reply.deleted}\n{previous}'


def fields_txn(reply: TxnResponse, style: Style) -> str:
    parts = [fields_header(reply.header, style), f'"Succeeded" : {format_bool(reply.succeeded)}\n']
    for op_response in reply.responses:
        kind = op_response.WhichOneof("response")
        if kind == "response_range":
            parts.append(fields_range(op_response.response_range, style))
        elif kind == "response_put":
            parts.append(fields_put(op_response.response_put, style))
        elif kind == "response_delete_range":
            parts.append(fields_delete(op_response.response_delete_range, style))
        else:
            parts.append(fields_txn(op_response.response_txn, style))
    return "".join(parts)


def fields_events(reply: WatchResponse, style: Style) -> str:
    parts = [fields_header(reply.header, style)]
    for event in reply.events:
        parts.append(f'"Type" : {EVENT_TYPE_NAMES[event.type]}\n')
        if event.HasField("prev_kv"):
            parts.append(fields_pair(event.prev_kv, style, "Prev"))
        parts.append(fields_pair(event.kv, style))
    return "".join(parts)
