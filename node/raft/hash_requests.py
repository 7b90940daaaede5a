"""Relays peers' HashKV requests (corruption checks) from the raft process to apply, as READS frames."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from kvorum import errors
from kvorum.base.protocol.keyspaces import ANY_EPOCH
from kvorum.errors import Code, Status
from kvorum.node.corruption import PeerHash
from kvorum.node.links.frames import HEADER_BYTES, Frame, Kind, Process
from kvorum.node.links.hashes import decode_hash_reply
from kvorum.node.links.link import Streams
from kvorum.node.links.requests import ADDRESS, REPLY, Op, pack_read
from kvorum.pb.rpc_pb2 import HashKVRequest

REQUESTS_MAX: Final = 8
"""Limit on concurrent hashes, each of which reads the whole store. Further ones get `too many requests`."""

HashCallback = Callable[[PeerHash | Status], None]


class HashRequests:
    def __init__(self, links: Streams) -> None:
        self._links = links
        self._pending: dict[int, HashCallback] = {}
        self._last_sequence = 0
        links.open_inlet(Process.APPLY, Kind.REPLIES)

    def request_hash(self, revision: int, on_done: HashCallback, keyspace_id: int = 0) -> None:
        """Calls `on_done` once with the hash at `revision` (0: current) or an error. Keyspace 0 is the default one."""
        if len(self._pending) >= REQUESTS_MAX:
            on_done(errors.REQUEST_TOO_MANY_REQUESTS)
            return
        self._last_sequence += 1
        self._pending[self._last_sequence] = on_done
        request = HashKVRequest(revision=revision).SerializeToString()
        address = ADDRESS.pack(keyspace_id, ANY_EPOCH) if keyspace_id else b""
        self._links.send(
            Process.APPLY, Kind.READS, pack_read(Op.HASH_KV, self._last_sequence, request, address=address)
        )

    def consume_replies(self, frames: Sequence[Frame]) -> Sequence[Frame]:
        """Consumes apply's replies and returns the other frames."""
        if not self._pending:
            return frames
        others: list[Frame] = []
        for frame in frames:
            if frame.kind == Kind.REPLIES:
                self._on_replies(frame.data)
                self._links.consume(frame.sender, frame.kind, frame.end - frame.start)
            else:
                others.append(frame)
        return others

    def _on_replies(self, data: bytes) -> None:
        offset = HEADER_BYTES
        while offset < len(data):
            sequence, length, code = REPLY.unpack_from(data, offset)
            body = data[offset + REPLY.size : offset + REPLY.size + length]
            offset += REPLY.size + length
            self._pending.pop(sequence)(_decode_reply(code, body))


def _decode_reply(code: int, body: bytes) -> PeerHash | Status:
    if code != Code.OK:
        return Status(Code(code), body.decode())
    return decode_hash_reply(body)
