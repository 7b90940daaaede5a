"""The allowed differences between kvorum (API version 3.7) and etcd 3.5.1, and the normalisation for them.

A comparison ignores exactly what an entry here names. Everything else must be equal, except for per-server values:
cluster and member ids, the raft term, times.
"""

from typing import Final

from kvorum import errors
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import HashKVResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse

EXCEPTIONS: Final = {
    "X1": "Range with an unknown sort_order: 3.5.1 accepts it",
    "X2": "Range with keys_only: 3.5.1 keeps `lease`",
    "X3": "RangeStream: absent in 3.5.1",
    "X4": "HashKV at the compacted revision: 3.5.1 answers Compacted",
    "X5": "HashKV: no hash_revision in 3.5.1, and none of the hashes stored at the newest compactions",
    "X6": "compaction at a tombstone: 3.5.1 loses the row",
    "X9": "watch from a negative revision: 3.5.1 serves it",
    "X10": "a watch without permission: 3.5.1 names the requested id and another reason",
    "X12": "watch progress without watchers: 3.5.1 answers",
    "X13": "watch progress before a future start: 3.5.1 answers",
    "X14": "watch progress on request: 3.5.1 may overtake events",
    "X16": "watch: 3.5.1 may repeat events after a slow stream and lose events around a compaction",
    "X17": "--listen-client-http-urls: absent in 3.5.1",
    "X18": "what a learner does not serve: 3.5.1 answers Unavailable, also to grpc health",
    "X19": "MemberAdd under the strict rules: 3.5.1 wants all members connected, not a quorum",
    "X20": "with auth enabled 3.5.1 serves anonymous clients: MemberList, Status, alarms, LeaseGrant, LeaseTimeToLive",
    "X21": "the same for LeaseLeases, LeaseKeepAlive, and some calls that want root",
    "X23": "AuthStatus: 3.5.1 serves only root when auth is enabled",
    "X24": "a token after `Bearer `: 3.5.1 does not take it",
    "X25": "an invalid token while auth is disabled: 3.5.1 rejects it",
    "X26": "NOSPACE and permissions: 3.5.1 does not look into nested transactions",
    "X27": "permissions without a key or with an inverted range: 3.5.1 takes them",
    "X29": "Downgrade: CANCEL with none running, the version's text; ENABLE and CANCEL do it but time out in 3.5.1",
    "X30": "Status: storageVersion, dbSizeQuota and downgradeInfo absent in 3.5.1",
    "X31": "Snapshot: version absent in 3.5.1",
    "X32": "HTTP: /version without storage, no /livez and /readyz in 3.5.1",
    "X33": "JSON: errors, 404 and 405, hashkv, base64 leniency",
    "X35": "flags: --max-learners is absent in 3.5.1",
    "X38": "MemberUpdate of a learner: 3.5.1 makes a voter of it",
    "X39": "an old JSON web token: 3.5.1 answers UNKNOWN with a text of its own",
    "X40": "a watch whose user has lost the permission continues in 3.5.1",
    "Z1": "Range with an unknown sort_target crashes 3.5.1",
    "Z2": "Alarm with an unknown action crashes etcd",
    "Z3": "MemberUpdate with a URL that does not parse crashes etcd",
    "Z4": "a write txn that fails halfway crashes etcd: ignore_* on a key that the same txn deletes",
    "Z5": "a write txn whose range fails (revision compacted or ahead): in etcd the receiving member rejects it, "
    "the others execute it without the range, and the stores differ from then on (etcd issue 18667)",
    "Z6": "a signed token with claims of other types crashes 3.5.1",
    "Q1": "HashKV(0) after Compact(0) answers a stored hash of an empty store",
    "Q2": "the order of equal sort values is not stable",
    "Q4": "the id of a compacted watch stays taken until the client cancels it",
    "G5": "client-api-version that is not UTF-8 crashes 3.5.1",
    "G11": "gRPC with another content type or method: 3.5.1 resets the stream",
    "PU1": "Put in a transaction with an unknown lease on an absent key: 3.5.1 looks for the key first",
    "MA11": "Alarm with an unknown type crashes 3.5.1",
    "MA25": "MoveLeader to a member that is down: etcd waits for the client's deadline, which ends the call",
    "M15": "MemberRemove of the only voter without the strict rules crashes etcd, again at each start",
    "A45": "RoleGet of root: 3.5.1 shows what was given to it, as of any other role",
    "H5": "HashKV over no live key: the rows counted depend on how far a background compaction has come",
}

LEASE_BEFORE_KEY: Final = (errors.LEASE_NOT_FOUND, errors.KEY_NOT_FOUND)
"""PU1: the errors of the server under test and of etcd."""


def normalise_range(request: RangeRequest, reply: RangeResponse) -> None:
    """Clears, in place, the fields of a range response that may differ."""
    if request.keys_only and request.sort_target != RangeRequest.VALUE:
        for kv in reply.kvs:
            kv.ClearField("lease")  # etcd keeps it (X2)
    if request.sort_order == RangeRequest.NONE and request.sort_target == RangeRequest.KEY:
        return
    # Q2: with equal sort values the order of keys, and the choice at the limit, is unspecified.
    kvs = list(reply.kvs)
    order = [_sort_value(request, kv) for kv in kvs]
    value_at_limit = order[-1] if reply.more and kvs else None
    del reply.kvs[:]
    for sort_value in dict.fromkeys(order):
        group = sorted((kv for kv in kvs if _sort_value(request, kv) == sort_value), key=lambda kv: kv.key)
        if sort_value == value_at_limit:
            for kv in group:  # which of the equal values fit within the limit is unspecified
                kv.Clear()
        reply.kvs.extend(group)


def _sort_value(request: RangeRequest, kv: KeyValue) -> bytes | int:
    """The value that `kv` was sorted by, as far as the response still shows it."""
    match request.sort_target:
        case RangeRequest.VERSION:
            return kv.version
        case RangeRequest.CREATE:
            return kv.create_revision
        case RangeRequest.MOD:
            return kv.mod_revision
        case RangeRequest.VALUE:
            return b"" if request.keys_only else kv.value
        case _:
            return kv.key


def normalise_txn(request: TxnRequest, reply: TxnResponse) -> None:
    """Normalises each range of the executed branch."""
    executed_ops = request.success if reply.succeeded else request.failure
    for op, op_response in zip(executed_ops, reply.responses, strict=True):
        if op.HasField("request_range"):
            normalise_range(op.request_range, op_response.response_range)
        elif op.HasField("request_txn"):
            normalise_txn(op.request_txn, op_response.response_txn)


def normalise_hash(reply: HashKVResponse) -> None:
    """Clears what 3.5.1 does not send."""
    reply.ClearField("hash_revision")  # etcd 3.5.1 does not send it (X5)
