"""Decodes apply's replies to the HashKV requests of corruption checks."""

from kvorum.node.corruption import PeerHash, StoreHash
from kvorum.pb.rpc_pb2 import HashKVResponse


def decode_hash_reply(message: bytes) -> PeerHash:
    reply = HashKVResponse.FromString(message)
    return PeerHash(StoreHash(reply.hash, reply.compact_revision, reply.hash_revision), reply.header.revision)
