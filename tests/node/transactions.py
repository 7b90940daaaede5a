"""Builds guarded puts: transactions that write a key only at a given revision."""

from kvorum.pb.rpc_pb2 import Compare, TxnRequest


def guarded(key, revision, value, lease=0, *, else_get=True):
    return TxnRequest(
        compare=[Compare(key=key, target=Compare.MOD, mod_revision=revision)],
        success=[{"request_put": {"key": key, "value": value, "lease": lease}}],
        failure=[{"request_range": {"key": key}}] * else_get,
    )
