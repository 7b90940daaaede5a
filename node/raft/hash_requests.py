"""Relays peers' HashKV requests (corruption checks) from the raft process to apply, as READS frames."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from kvorum import errors
from kvorum.errors import Code, Status
from kvorum.keyspaces import ANY_EPOCH
from kvorum.node.corruption import PeerHash
from kvorum.node.links.frames import HEADER_BYTES, Frame, Kind, Process
from kvorum.node.links.hashes import decode_hash_reply
from kvorum.node.links.link_zmq import Links
from kvorum.node.links.requests import ADDRESS, REPLY, Op, pack_read
from kvorum.pb.rpc_pb2 import HashKVRequest

REQUESTS_MAX: Final = 8
"""Limit on concurrent hashes, each of which reads the whole store. Further ones get `too many requests`."""

Done = Callable[[PeerHash | Status], None]


class HashRequests:
    """The hash requests in flight, by sequence."""

    def __init__(self, links: Links) -> None:
        self._links = links
        self._asks: dict[int, Done] = {}
        self._last = 0
        links.open_inlet(Process.APPLY, Kind.REPLIES)

    def ask(self, revision: int, done: Done, keyspace_id: int = 0) -> None:
        """Calls `done` once with the hash at `revision` (0: current) or an error. Keyspace 0 is the default one."""
        if len(self._asks) >= REQUESTS_MAX:
            done(errors.REQUEST_TOO_MANY_REQUESTS)
            return
        self._last += 1
        self._asks[self._last] = done
        question = HashKVRequest(revision=revision).SerializeToString()
        address = ADDRESS.pack(keyspace_id, ANY_EPOCH) if keyspace_id else b""
        self._links.send(Process.APPLY, Kind.READS, pack_read(Op.HASH_KV, self._last, question, address=address))

    def take(self, frames: Sequence[Frame]) -> Sequence[Frame]:
        """Consumes apply's replies and returns the other frames."""
        if not self._asks:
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
        at = HEADER_BYTES
        while at < len(data):
            sequence, length, code = REPLY.unpack_from(data, at)
            body = data[at + REPLY.size : at + REPLY.size + length]
            at += REPLY.size + length
            self._asks.pop(sequence)(_answer(code, body))


def _answer(code: int, body: bytes) -> PeerHash | Status:
    if code != Code.OK:
        return Status(Code(code), body.decode())
    return decode_hash_reply(body)
