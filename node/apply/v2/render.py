"""The JSON of v2 nodes, in etcd's field order."""

from __future__ import annotations

import orjson

from kvorum.node.apply.v2.rows import Node
from kvorum.node.links.v2 import SECOND_NS, as_text, timestamp


def opening(path: bytes, node: Node, now_ns: int) -> bytes:
    """The fields before a directory's `nodes`."""
    if not path:
        return b'{"dir":true'
    key = orjson.dumps(as_text(path))
    if node.directory:
        text = b'{"key":%b,"dir":true' % key
    else:
        text = b'{"key":%b,"value":%b' % (key, orjson.dumps(as_text(node.value)))
    return text + _expiry(node.deadline_ns, now_ns) if node.deadline_ns else text


def closing(node: Node) -> bytes:
    """The fields after a directory's `nodes`. The root has none."""
    return b',"modifiedIndex":%d,"createdIndex":%d}' % (node.modified, node.created) if node.created else b"}"


def whole(path: bytes, node: Node, now_ns: int) -> bytes:
    """A node without children."""
    return opening(path, node, now_ns) + closing(node)


def removed(path: bytes, node: Node, index: int) -> bytes:
    """The `node` of a removal."""
    kind = b',"dir":true' if node.directory else b""
    return b'{"key":%b%b%b' % (orjson.dumps(as_text(path)), kind, closing(node._replace(modified=index)))


def _expiry(deadline_ns: int, now_ns: int) -> bytes:
    text = b',"expiration":"%b"' % timestamp(deadline_ns).encode()
    ttl_s = -((now_ns - deadline_ns) // SECOND_NS)
    return text + b',"ttl":%d' % ttl_s if ttl_s else text
