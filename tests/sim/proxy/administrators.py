"""The root user of each keyspace: sets up users, changes permissions, compacts and writes large revisions."""

from __future__ import annotations

import asyncio

from kvorum.client import api
from kvorum.errors import Code, Status
from kvorum.pb import rpc_pb2 as rpc
from tests.sim.proxy.clients import PASSWORD, SECRET, Client
from tests.sim.proxy.workloads import BULK, end_of

BULK_KEYS = 12
BULK_VALUE_BYTES = 12 << 10


async def enable_auth(root: Client) -> None:
    """Every user may access all keys but those of `SECRET`."""
    calls = [(api.ROLE_ADD, {"name": role}) for role in ("root", "agent", "secret")]
    for role, key, range_end in (("agent", b"a", SECRET), ("secret", SECRET, end_of(SECRET))):
        permission = {"permType": "READWRITE", "key": key, "range_end": range_end}
        calls.append((api.ROLE_GRANT_PERMISSION, {"name": role, "perm": permission}))
    for user in ("root", *root.keyspace.roles):
        calls.append((api.USER_ADD, {"name": user, "password": PASSWORD}))
        calls.append((api.USER_GRANT_ROLE, {"user": user, "role": "root" if user == "root" else "agent"}))
    for method, fields in (*calls, (api.AUTH_ENABLE, {})):
        await _until_applied(root, method, method.request(**fields))


async def _until_applied(root: Client, method: api.Method, request) -> bool:
    """Returns whether an attempt had an unknown outcome."""
    has_unknown_outcome = False
    while not isinstance(outcome := await root.call(method, request, recorded=False), method.reply):
        if isinstance(outcome, Status) and outcome.code == Code.FAILED_PRECONDITION:
            if not has_unknown_outcome:
                root.world.fail(
                    root.name, f"{method.path} failed, but no attempt had an unknown outcome: {outcome.message}"
                )
            break  # an earlier attempt was applied
        has_unknown_outcome |= outcome is None
        await asyncio.sleep(0.2)
    return has_unknown_outcome


async def change_permissions(root: Client) -> None:
    while True:
        await root.think(1.5)
        user, role = root.random.choice(list(root.keyspace.roles.items()))
        if role.may_have_attempt_in_flight(root.keyspace.outages, root.world.now_s):
            # That attempt could undo the next change, so the checker would not know whether the user has the role.
            continue
        if role.is_granted:
            kind, method, fields = "role is revoked", api.USER_REVOKE_ROLE, {"name": user}
        else:
            kind, method, fields = "role is granted", api.USER_GRANT_ROLE, {"user": user}
        root.world.count(root.name, kind, user)
        with role.changes.during(root.world.scheduler):
            if await _until_applied(root, method, method.request(role="secret", **fields)):
                role.unknown_outcome_ended_s = root.world.now_s


async def compact(root: Client) -> None:
    while True:
        await root.think(4.0)
        await _compact(root, root.keyspace.revision - root.random.choice((1, 1, 5)))


async def _compact(root: Client, revision: int) -> None:
    if revision > root.keyspace.compacted:
        root.keyspace.compacted = revision
        root.world.count(root.name, "compaction", f"at {revision}")
        await root.call(api.COMPACT, rpc.CompactionRequest(revision=revision))


async def write_large_revisions(root: Client) -> None:
    """The values are small enough, but their deletion is oversized with `prev_kv`. A compaction may follow at once."""
    random = root.random
    while True:
        await root.think(4.0)
        for number in range(BULK_KEYS):
            key, value = b"%s%02d" % (BULK, number), root.unique_value().ljust(BULK_VALUE_BYTES)
            await root.call(api.PUT, rpc.PutRequest(key=key, value=value), key=key)
        await asyncio.sleep(random.uniform(0.3, 1.0))
        outcome = await root.call(api.DELETE_RANGE, rpc.DeleteRangeRequest(key=BULK, range_end=end_of(BULK)), key=BULK)
        if outcome is not None and random.random() < 0.5:
            outcome = await root.call(api.PUT, rpc.PutRequest(key=BULK, value=root.unique_value()), key=BULK)
        if outcome is not None and not isinstance(outcome, Status) and random.random() < 0.7:
            await _compact(root, outcome.header.revision)
