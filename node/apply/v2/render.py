"""The JSON of v2 nodes, in etcd's field order."""

from __future__ import annotations

import orjson

from kvorum.node.apply.v2.rows import Node
from kvorum.node.links.v2 import SECOND_NS, as_text, format_timestamp


def node_prefix(path: bytes, node: Node, now_ns: int) -> bytes:
    """The fields before a directory's `nodes`."""
    if not path:
        return b'{"dir":true'
    key = orjson.dumps(as_text(path))
    if node.directory:
        text = b'{"key":%b,"dir":true' % key
    else:
        text = b'{"key":%b,"value":%b' % (key, orjson.dumps(as_text(node.value)))
    return text + _expiry_fields(node.deadline_ns, now_ns) if node.deadline_ns else text


def node_suffix(node: Node) -> bytes:
    """The fields after a directory's `nodes`. The root has none."""
    return b',"modifiedIndex":%d,"createdIndex":%d}' % (node.modified, node.created) if node.created else b"}"


def node_json(path: bytes, node: Node, now_ns: int) -> bytes:
    created, modified, deadline_ns, directory, _, value = node
    if not (deadline_ns or directory):  # most nodes, in one call
        try:
            return orjson.dumps(
                {"key": path.decode(), "value": value.decode(), "modifiedIndex": modified, "createdIndex": created}
            )
        except UnicodeDecodeError:
            pass  # `as_text` replaces the invalid bytes
    return node_prefix(path, node, now_ns) + node_suffix(node)


def removed_node_json(path: bytes, node: Node, index: int) -> bytes:
    kind = b',"dir":true' if node.directory else b""
    return b'{"key":%b%b%b' % (orjson.dumps(as_text(path)), kind, node_suffix(node._replace(modified=index)))


def _expiry_fields(deadline_ns: int, now_ns: int) -> bytes:
    text = b',"expiration":"%b"' % format_timestamp(deadline_ns).encode()
    ttl_s = -((now_ns - deadline_ns) // SECOND_NS)
    return text + b',"ttl":%d' % ttl_s if ttl_s else text
