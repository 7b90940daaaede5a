"""What a tenant can do: the histories that it builds, and its requests.

Each kind lists the values of its options, the simplest first. The generator draws from them, and the shrinker moves
toward the first.
"""

from collections.abc import Callable
from itertools import count as numbers
from math import prod
from typing import NamedTuple

from kvorum.base.protocol.request_kinds import is_read_only
from kvorum.node.check import MAX_TENANT_KEY_BYTES
from kvorum.node.links.requests import Op
from kvorum.node.links.watches import Create
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Permission
from kvorum.pb.identity_pb2 import AddPatternRequest, GrantPerUserRequest, RevokePerUserRequest
from kvorum.pb.usage_pb2 import UsageRequest
from kvorum.server.watch.options import NODELETE, NOPUT, PREV


class Kind(NamedTuple):
    run: Callable[..., None]
    options: dict[str, tuple]


HISTORIES: dict[str, Kind] = {}
READS: dict[str, Kind] = {}
WRITES: dict[str, Kind] = {}

MAX_HISTORY_BYTES = 30 << 20
"""Of one action's values, so that a replay takes seconds."""

MAX_REWRITES = 1_000_000
"""Each grant rewrites its role, so a history fills fewer roles the larger they are."""

LARGEST_VALUE_BYTES = 1535 << 10
"""Just below the default of --max-request-bytes."""

LEASE = 1
TTL_S = 1_000_000
NO_PASSWORD = {"no_password": True}

BOOL = (False, True)
COPIES = (1, 64)
CALLERS = ("root", "user")
AGES = ("now", "previous", "middle", "oldest")
SHAPES = ((1,), (16,), (128,), (64, 64), (40, 40, 16))
"""The operations at each level of a nested transaction."""


def key(number):
    return b"k/%07d" % number


SPANS = {
    "one": (key(0), b""),
    "ten": (key(0), key(10)),
    "thousand": (key(0), key(1000)),
    "prefix": (b"k/", b"k0"),
    "all": (b"\0", b"\0"),
}
RANGE_OPTIONS = {
    "span": tuple(SPANS),
    "age": AGES,
    "limit": (0, 1, 500),
    "returns": ("values", "keys_only", "count_only"),
}
ORDER_OPTIONS = {
    "order": ("NONE", "ASCEND", "DESCEND"),
    "target": ("KEY", "VERSION", "CREATE", "MOD", "VALUE"),
    "bound": (None, "min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"),
}


def kind(table, **options):
    def register(run):
        table[run.__name__] = Kind(run, options)
        return run

    return register


def revision_at(member, age):
    store = member.tenant.store
    oldest = max(1, store.compacted_revision)
    past = {"previous": max(oldest, store.revision - 1), "middle": (oldest + store.revision) // 2, "oldest": oldest}
    return past.get(age, 0)


def range_request(member, span, age, limit, returns, order="NONE", target="KEY", bound=None):
    start, end = SPANS[span]
    request = rpc.RangeRequest(key=start, range_end=end, limit=limit, sort_order=order, sort_target=target)
    request.revision = revision_at(member, age)
    if returns != "values":
        setattr(request, returns, True)
    if bound is not None:
        setattr(request, bound, revision_at(member, "middle"))
    return request


def nested(shape, operations):
    """A transaction of this shape, with the next of the iterator's operations at its lowest level."""
    if len(shape) == 1:
        return rpc.TxnRequest(success=[next(operations) for _ in range(shape[0])])
    return rpc.TxnRequest(success=[{"request_txn": nested(shape[1:], operations)} for _ in range(shape[0])])


def grant_lease(member):
    member.send_writes([rpc.LeaseGrantRequest(ID=LEASE, TTL=TTL_S)])
    return LEASE


# histories


@kind(HISTORIES, count=(1000, 10_000, 30_000, 100_000), value_bytes=(8, 100, 300, 5000), leased=BOOL, shape=SHAPES[2:])
def keys(member, count, value_bytes, leased, shape):
    count = min(count, MAX_HISTORY_BYTES // value_bytes)
    if prod(shape) > count or prod(shape) * (value_bytes + 24) > LARGEST_VALUE_BYTES:
        shape = (128,)
    lease = grant_lease(member) if leased else 0
    puts = ({"request_put": {"key": key(n), "value": b"%*d" % (value_bytes, -n), "lease": lease}} for n in numbers())
    for _ in range(count // prod(shape)):
        member.send_writes([nested(shape, puts)])


@kind(HISTORIES, keeps=("spread", "ends", "first", "last"))
def drain(member, keeps):
    """Deletes all but three keys, as a consumer of a queue does. A scan has to pass the deleted keys between them."""
    last = max(2, len(member.tenant.store.mvcc.current.index) - 1)
    survivors = {"spread": (0, last // 2, last), "ends": (0, 1, last), "first": (0, 1, 2)}
    kept = survivors.get(keeps, (last - 2, last - 1, last))
    gaps = zip((0, *(number + 1 for number in kept)), (*map(key, kept), b"k0"), strict=True)
    member.send_writes(rpc.DeleteRangeRequest(key=key(first), range_end=end) for first, end in gaps)


@kind(HISTORIES, count=(1000, 10_000, 50_000), value_bytes=(8, 5000))
def versions(member, count, value_bytes):
    put = rpc.PutRequest(key=key(0), value=bytes(value_bytes))
    member.send_writes([put] * min(count, MAX_HISTORY_BYTES // value_bytes))


@kind(HISTORIES, count=(1, 20), first=(0, 1))
def large_values(member, count, first):
    """With `first`, they follow a smaller value, which misleads an estimate from the first row."""
    for number in range(first, first + count):
        member.send_writes([rpc.PutRequest(key=key(number), value=bytes([number]) * LARGEST_VALUE_BYTES)])


@kind(HISTORIES, key_bytes=(1000, MAX_TENANT_KEY_BYTES), leased=BOOL)
def long_keys(member, key_bytes, leased):
    """They take at most 3 MiB. All of them can be in one response, which is exempt from the bound: that of a watch
    with their deletion, or that with their lease's keys."""
    lease = grant_lease(member) if leased else 0
    for number in range((3 << 20) // key_bytes):
        member.send_writes([rpc.PutRequest(key=key(number).ljust(key_bytes, b"/"), lease=lease)])


@kind(HISTORIES, count=(1000, 10_000, 50_000), with_keys=BOOL)
def leases(member, count, with_keys):
    ids = range(LEASE + 1, LEASE + 1 + count)
    member.send_writes(rpc.LeaseGrantRequest(ID=lease, TTL=TTL_S) for lease in ids)
    if with_keys:
        member.send_writes(rpc.PutRequest(key=key(lease), lease=lease) for lease in ids)


@kind(HISTORIES, count=(100, 1000, 10_000, 100_000), ranges=("same", "keys", "overlapping"), prev_kv=BOOL)
def watches(member, count, ranges, prev_kv):
    def span(number):
        return {"same": SPANS["prefix"], "keys": (key(number), b""), "overlapping": (b"k/", key(number + 1))}[ranges]

    first = member.last_handle + 1
    member.last_handle += count
    member.send_watches(Create(first + number, *span(number), 0, PREV * prev_kv) for number in range(count))


@kind(HISTORIES, count=(1, 1000, 20_000), roles=(1, 30, 300), permissions=(1, 30, 1000))
def users(member, count, roles, permissions):
    """Enables authentication. The user `user` has all roles, and the others the first, which covers the keys."""
    names = ["root", "user", *(f"user{number}" for number in range(count))]
    member.send_writes(rpc.AuthUserAddRequest(name=name, options=NO_PASSWORD) for name in names)
    member.send_writes(rpc.AuthRoleAddRequest(name=f"role{role}") for role in range(roles))
    member.send_writes(rpc.AuthUserGrantRoleRequest(user=name, role="role0") for name in names)
    member.send_writes(rpc.AuthUserGrantRoleRequest(user="user", role=f"role{role}") for role in range(roles))
    member.send_writes([grant("role0", *SPANS["prefix"])])
    for role in range(min(roles, MAX_REWRITES // permissions**2)):
        member.send_writes(grant(f"role{role}", b"p/%d/%d" % (role, number)) for number in range(permissions))
    member.send_writes([rpc.AuthUserGrantRoleRequest(user="root", role="root"), rpc.AuthEnableRequest()])


@kind(HISTORIES, roles=(1, 100), permissions=(1000, 20_000, 100_000), per_user=(False, True))
def large_roles(member, roles, permissions, per_user):
    """As `users`, with the permissions spread over the roles. They are stored directly: each grant rewrites a role."""
    users(member, 1, roles, 1)
    for role in range(roles):
        keys = [b"p/%d/{user}/%d" % (number, role) for number in range(permissions // roles)]
        member.add_permissions(f"role{role}", keys, per_user)


def grant(role, start, end=b""):
    permission = Permission(permType=Permission.READWRITE, key=start, range_end=end)
    return rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission)


@kind(HISTORIES, age=("previous", "middle", "now"), physical=BOOL)
@kind(WRITES, age=("previous", "middle", "now"), physical=BOOL)
def compact(member, age, physical):
    revision = revision_at(member, age) or member.tenant.store.revision
    member.send_writes([rpc.CompactionRequest(revision=revision, physical=physical)])


@kind(HISTORIES)
def restart(member):
    member.reopen()


# reads


@kind(READS, **RANGE_OPTIONS, copies=COPIES, caller=CALLERS)
def get(member, copies, caller, **options):
    member.send_reads(Op.RANGE, range_request(member, **options), copies, caller)


@kind(READS, **RANGE_OPTIONS, **ORDER_OPTIONS, copies=COPIES)
def sorted_get(member, copies, **options):
    member.send_reads(Op.RANGE, range_request(member, **options), copies)


@kind(READS, **RANGE_OPTIONS, target=ORDER_OPTIONS["target"])
def range_stream(member, **options):
    member.send_reads(Op.RANGE_STREAM, range_request(member, **options))


@kind(READS, shape=SHAPES[:3], **RANGE_OPTIONS, order=ORDER_OPTIONS["order"], caller=CALLERS)
def txn_of_gets(member, shape, caller, **options):
    operation = {"request_range": range_request(member, **options)}
    send_txn(member, nested(shape, (operation for _ in numbers())), caller)


COMPARE_OPTIONS = {
    "count": (1, 16, 128),
    "span": tuple(SPANS),
    "target": ("VERSION", "CREATE", "MOD", "VALUE", "LEASE"),
}


def compares(count, span, target):
    """They hold for every key, so that none ends early."""
    start, end = SPANS[span]
    field = {"CREATE": "create_revision", "MOD": "mod_revision"}.get(target, target.lower())
    operand = {field: b"other" if target == "VALUE" else -1}
    return [rpc.Compare(key=start, range_end=end, target=target, result="NOT_EQUAL", **operand)] * count


@kind(READS, **COMPARE_OPTIONS, caller=CALLERS)
def txn_of_compares(member, caller, **options):
    send_txn(member, rpc.TxnRequest(compare=compares(**options)), caller)


def send_txn(member, request, caller="root"):
    if is_read_only(request):
        member.send_reads(Op.TXN_READ, request, 1, caller)
    else:
        member.send_writes([request], caller)


@kind(READS, count=(1, 64, 1000), span=tuple(SPANS), age=AGES, flags=(0, PREV, NOPUT, NODELETE))
def watch(member, count, span, age, flags):
    first = member.last_handle + 1
    member.last_handle += count
    start = revision_at(member, age)
    member.send_watches(Create(first + number, *SPANS[span], start, flags) for number in range(count))


@kind(READS, keys=BOOL, copies=COPIES, caller=CALLERS)
def time_to_live(member, keys, copies, caller):
    member.send_reads(Op.LEASE_TIME_TO_LIVE, rpc.LeaseTimeToLiveRequest(ID=LEASE, keys=keys), copies, caller)


@kind(READS, copies=COPIES, caller=CALLERS)
def keep_alive(member, copies, caller):
    member.send_reads(Op.LEASE_KEEP_ALIVE, rpc.LeaseKeepAliveRequest(ID=LEASE), copies, caller)


@kind(READS, age=AGES)
def hash_kv(member, age):
    member.send_reads(Op.HASH_KV, rpc.HashKVRequest(revision=revision_at(member, age)))


@kind(READS, span=("prefix", "all"), depth=(1, 2), caller=CALLERS)
def usage(member, span, depth, caller):
    start, end = SPANS[span]
    member.send_reads(Op.USAGE, UsageRequest(key=start, range_end=end, depth=depth, separator=b"/"), 1, caller)


QUERIES = {
    "AUTH_STATUS": b"",
    "ALARM_LIST": b"",
    "MEMBER_LIST": b"",
    "DESCRIBE": b"",
    "USER_GET": rpc.AuthUserGetRequest(name="user"),
    "ROLE_GET": rpc.AuthRoleGetRequest(role="role0"),
    "USER_LIST": b"",
    "ROLE_LIST": b"",
    "LEASE_LEASES": b"",
}


@kind(READS, op=tuple(QUERIES), copies=COPIES, caller=CALLERS)
def query(member, op, copies, caller):
    member.send_reads(Op[op], QUERIES[op], copies, caller)


# writes


@kind(
    WRITES,
    value_bytes=(8, 5000, LARGEST_VALUE_BYTES),
    option=(None, "prev_kv", "ignore_value", "ignore_lease"),
    leased=BOOL,
    caller=CALLERS,
)
def put(member, value_bytes, option, leased, caller):
    request = rpc.PutRequest(key=key(0), **({option: True} if option else {}))
    if not request.ignore_value:
        request.value = bytes(value_bytes)
    if leased and not request.ignore_lease:
        request.lease = grant_lease(member)
    member.send_writes([request], caller)


@kind(WRITES, span=tuple(SPANS), prev_kv=BOOL, caller=CALLERS)
def delete(member, span, prev_kv, caller):
    start, end = SPANS[span]
    member.send_writes([rpc.DeleteRangeRequest(key=start, range_end=end, prev_kv=prev_kv)], caller)


@kind(WRITES, shape=SHAPES, prev_kv=BOOL, leased=BOOL, caller=CALLERS)
def txn_of_puts(member, shape, prev_kv, leased, caller):
    lease = grant_lease(member) if leased else 0
    puts = ({"request_put": {"key": key(number), "prev_kv": prev_kv, "lease": lease}} for number in numbers())
    send_txn(member, nested(shape, puts), caller)


@kind(WRITES, shape=SHAPES, span=tuple(SPANS), prev_kv=BOOL)
def txn_of_deletes(member, shape, span, prev_kv):
    start, end = SPANS[span]
    operation = {"request_delete_range": {"key": start, "range_end": end, "prev_kv": prev_kv}}
    send_txn(member, nested(shape, (operation for _ in numbers())))


@kind(WRITES, shape=SHAPES, **RANGE_OPTIONS | {"span": ("one", "ten", "prefix"), "limit": (1, 10)})
def put_and_gets(member, shape, **options):
    operation = {"request_range": range_request(member, **options)}
    request = nested(shape, (operation for _ in numbers()))
    request.success[0].request_put.key = key(1)
    send_txn(member, request)


@kind(WRITES, **COMPARE_OPTIONS | {"count": (1, 16)})
def guarded_put(member, **options):
    send_txn(member, rpc.TxnRequest(compare=compares(**options), success=[{"request_put": {"key": key(1)}}]))


@kind(WRITES, caller=CALLERS)
def revoke(member, caller):
    member.send_writes([rpc.LeaseRevokeRequest(ID=LEASE)], caller)


@kind(WRITES)
def cancel_watches(member):
    member.cancel_watches()


USER_CHANGES = {
    "change_password": rpc.AuthUserChangePasswordRequest(name="user"),
    "add_pattern": AddPatternRequest(name="agent-*"),
    "grant_permission": grant("role0", b"other"),
    "revoke_permission": rpc.AuthRoleRevokePermissionRequest(role="role0", key=b"p/0/0"),
    "grant_per_user": GrantPerUserRequest(name="role0", perm={"key": b"u/{user}"}),
    "revoke_per_user": RevokePerUserRequest(role="role0", key=b"u/{user}"),
    "revoke_role": rpc.AuthUserRevokeRoleRequest(name="user", role="role0"),
    "delete_user": rpc.AuthUserDeleteRequest(name="user0"),
    "delete_role": rpc.AuthRoleDeleteRequest(role="role0"),
    "disable": rpc.AuthDisableRequest(),
}


@kind(WRITES, change=tuple(USER_CHANGES))
def change_users(member, change):
    member.send_writes([USER_CHANGES[change]])


KINDS = HISTORIES | READS | WRITES
