"""Callers with the same roles share their permissions, and each is still authorized separately."""

from itertools import groupby, product
from random import Random

import pytest

from kvorum.base.protocol.ranges import FROM_KEY, covers, end_of_prefix
from kvorum.errors import ApiError
from kvorum.node.apply.machine.auth import permissions as permissions_module
from kvorum.node.apply.machine.auth import role_sets
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.apply.mvcc import steps
from kvorum.node.links.requests import AuthMethod
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Permission
from kvorum.pb.identity_pb2 import AddPatternRequest, GrantPerUserRequest, RevokePerUserRequest
from kvorum.pb.operator_pb2 import EnableIdentitiesRequest
from tests.node.apply.machine.auth.harness import caller_of, grant
from tests.node.apply.machine.auth.roles import permissions_of
from tests.seeds import rounds, seed

ROLES = ("x", "y", "z")
USERS = ("a", "c", "*")
NAMES = ("a", "b", "c", "ab", "a/")
TEMPLATES = (b"{user}", b"{user}/", b"{user}/a", b"{user}0", b"a{user}/", b"{user}/{user}/")
ENDS = sorted(
    {b"/", b"d"}
    | {template.replace(b"{user}", name.encode()) for template, name in product(TEMPLATES, NAMES[:3])}
    | {name.encode() + b"\0" for name in NAMES[:3]}
)
"""Shared ranges end where per-user ones begin, and the reverse."""


def per_user(role, type_, key, end):
    return GrantPerUserRequest(name=role, perm=Permission(permType=type_, key=key, range_end=end))


def random_range(random):
    start, end = sorted(random.sample(ENDS, 2))
    nearby = ENDS[ENDS.index(start) + 1]
    return start, random.choice((b"", FROM_KEY, end, end, nearby, nearby, nearby, nearby))


def random_change(random, users):
    role, user, type_ = random.choice(ROLES), random.choice(USERS), random.randrange(3)
    template = random.choice(TEMPLATES)
    granted = random.choice([*permissions_of(users, role).perm, Permission()]) if has_role(users, role) else None
    end = end_of_prefix(template) if random.random() < 0.7 else b""
    changes = (
        (8, grant(role, type_, *random_range(random))),
        (8, per_user(role, type_, template, end)),
        (2, RevokePerUserRequest(role=role, key=template, range_end=end)),
        (3, granted and rpc.AuthRoleRevokePermissionRequest(role=role, key=granted.key, range_end=granted.range_end)),
        (6, rpc.AuthUserGrantRoleRequest(user=user, role=random.choice((*ROLES * 4, "root")))),
        (2, rpc.AuthUserRevokeRoleRequest(name=user, role=random.choice((*ROLES, "root")))),
        (5, AddPatternRequest(name=user) if user == "*" else rpc.AuthUserAddRequest(name=user)),
        (1, rpc.AuthUserDeleteRequest(name=user)),
        (5, rpc.AuthRoleAddRequest(name=role)),
        (1, rpc.AuthRoleDeleteRequest(role=role)),
    )
    weights, requests = zip(*changes, strict=True)
    return random.choices(requests, weights)[0] or rpc.AuthRoleAddRequest(name=role)


def has_role(users, role):
    return role in users.role_names().roles


def model_grants(users, name, method):
    """The caller's permissions as a plain list of type, key and range end; None if it has no user."""
    user = name if users.has_user(name) or method == AuthMethod.CLAIM else "*"
    if not users.has_user(user):
        return None
    grants = []
    for role in users.roles_of(user).roles:
        if role == "root":
            grants += [] if method == AuthMethod.FORWARDED else [(Permission.READWRITE, b"", FROM_KEY)]
            continue
        stored = permissions_of(users, role)
        grants += [(p.permType, p.key, p.range_end) for p in stored.perm]
        for p in () if "/" in name else stored.per_user:
            key = p.key.replace(b"{user}", name.encode())
            grants.append((p.permType, key, p.range_end and end_of_prefix(key)))
    return grants


def check_against_model(random, intervals, parity, ranges):
    """Returns the number of permitted ranges that no single permission covers."""
    # A verdict can change only at one of these keys.
    keys = sorted({*ENDS, *(key for start, end in ranges for key in (start, start + b"\0", end))} - {b"", FROM_KEY})
    allowed = {key: any(covers(*granted, key) for granted in ranges) for key in keys}
    assert {key: bool(parity(key) & 1) for key in keys} == allowed
    unions = 0
    for start, end in (random_range(random) for _ in range(8)):
        inside = [key for key in keys if covers(start, end, key)]
        expected = all(allowed[key] for key in inside)
        assert intervals.covers(start, end) == intervals.covers_all(inside) == expected
        unions += expected and not any(all(covers(*granted, key) for key in inside) for granted in ranges)
        if end:
            limit = None if end == FROM_KEY else end
            runs = [(is_allowed, next(run)) for is_allowed, run in groupby(inside, allowed.get)] + [(False, limit)]
            parts = [(first, runs[index + 1][1]) for index, (is_allowed, first) in enumerate(runs) if is_allowed]
            assert list(intervals.within(start, limit)) == parts
    return unions


@pytest.mark.slow
@pytest.mark.rounds
@pytest.mark.parametrize(("is_cache_small", "max_expanded"), [(False, 32), (True, 32), (False, 0), (True, 1)])
def test_verdicts_match_the_model_after_every_change(monkeypatch, is_cache_small, max_expanded):
    monkeypatch.setattr(permissions_module, "MAX_EXPANDED", max_expanded)
    if is_cache_small:
        monkeypatch.setattr(permissions_module, "MAX_CALLERS_BYTES", 3000)
        monkeypatch.setattr(role_sets, "MAX_ROLE_SETS", 2)
    if max_expanded == 1:
        monkeypatch.setattr(role_sets, "MAX_SHARED_TEMPLATES", 3)
        monkeypatch.setattr(steps, "STEP_ROWS", 1)
    random, unions = Random(f"{seed()} {is_cache_small} {max_expanded}"), 0
    for _ in range(rounds(16)):
        source, replica = AuthStore([]), AuthStore([])
        for users in (source, replica):
            users.execute(EnableIdentitiesRequest())
        for _ in range(150):
            try:
                source.execute(random_change(random, source))
            except ApiError:
                continue
            replica.replace(source.export())
            for users, name in product((source, replica), NAMES):
                method = random.choice((AuthMethod.CERTIFICATE, AuthMethod.FORWARDED, AuthMethod.CLAIM))
                is_future = method == AuthMethod.CLAIM and random.random() < 0.5
                caller = caller_of(name, users.revision + is_future if method == AuthMethod.CLAIM else 0, method)
                if (grants := model_grants(source, name, method)) is None:
                    with pytest.raises(ApiError, match="permission denied"):
                        users.permissions_for(caller)
                    continue
                found = users.permissions_for(caller)
                assert (found.is_root, found.has_future_revision) == (any(not g[1] for g in grants), is_future)
                assert not is_future or not any(found.read_parity(key) & 1 for key in ENDS)
                for intervals, parity, excluded in (
                    (found.read, found.read.parity if is_future else found.read_parity, Permission.WRITE),
                    (found.write, found.write_parity, Permission.READ),
                ):
                    unions += check_against_model(
                        random, intervals, parity, [g[1:] for g in grants if g[0] != excluded]
                    )
    assert unions


def fleet(*requests):
    users = AuthStore([])
    for request in (
        rpc.AuthRoleAddRequest(name="agent"),
        AddPatternRequest(name="*"),
        rpc.AuthUserGrantRoleRequest(user="*", role="agent"),
        *requests,
    ):
        users.execute(request)
    return users


def test_range_across_shared_and_per_user_intervals_is_permitted_only_for_that_user():
    users = fleet(
        grant("agent", "READWRITE", b"a", b"b/"),
        per_user("agent", "READWRITE", b"{user}/", b"{user}0"),
        grant("agent", "READ", b"b0", FROM_KEY),
    )
    owner, other = (users.permissions_for(caller_of(name)) for name in "bc")
    assert owner.may_read(b"a", FROM_KEY) and owner.may_write(b"a", b"b0") and not owner.may_write(b"a", b"b0\0")
    assert not other.may_read(b"a", FROM_KEY) and not other.may_write(b"a", b"b0")


def test_users_and_agents_with_the_same_roles_share_one_object():
    users = fleet(
        grant("agent", "READ", b"k"),
        rpc.AuthUserAddRequest(name="ann"),
        rpc.AuthUserGrantRoleRequest(user="ann", role="agent"),
    )
    callers = caller_of("ann"), caller_of("ann", users.revision, AuthMethod.LOGIN), caller_of("a"), caller_of("b")
    assert len({id(permissions) for permissions in list(map(users.permissions_for, callers))}) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("templates", "name_bytes", "max_cached"), [(1, 1, 110), (32, 1, 20), (1, 4000, 8)])
def test_agents_share_intervals_while_the_cache_evicts_by_size(monkeypatch, templates, name_bytes, max_cached):
    monkeypatch.setattr(permissions_module, "MAX_CALLERS_BYTES", 100_000)
    users = fleet(
        *(grant("agent", "READ", b"/shared/%d" % number) for number in range(200)),
        *(per_user("agent", "READ", b"/{user}/%d" % number, b"") for number in range(templates)),
    )
    shared = users.permissions_for(caller_of("first")).read._shared
    for number in range(300):
        read = users.permissions_for(caller_of(str(number).zfill(name_bytes))).read
        assert read._shared is shared and len(read._bounds) == 2 * templates
        assert 0 < len(users._permissions) <= max_cached


@pytest.mark.slow
def test_many_per_user_permissions_are_expanded_only_for_a_denial(monkeypatch):
    monkeypatch.setattr(permissions_module, "MAX_CALLERS_BYTES", 100_000)
    users = fleet(*(per_user("agent", "READWRITE", b"/%d/{user}/%d" % divmod(n, 10), b"") for n in range(200)))
    agents = {name: users.permissions_for(caller_of(name)) for name in map(str, range(50))}
    for name, agent in agents.items():
        assert agent.write_parity(b"/7/%s/3" % name.encode()) & 1 and agent.write._expanded is None
    assert len(users._permissions) == 50
    for name in agents:
        assert not users.permissions_for(caller_of(name)).may_write(b"/7/other/3")
    assert len(users._permissions) <= 5


def test_callers_are_evicted_with_their_role_sets(monkeypatch):
    monkeypatch.setattr(role_sets, "MAX_ROLE_SETS", 3)
    users = fleet()
    for name in "abcdefg":
        users.execute(rpc.AuthRoleAddRequest(name=name))
        users.execute(rpc.AuthUserAddRequest(name=name))
        users.execute(rpc.AuthUserGrantRoleRequest(user=name, role=name))
    for name in "abcdefg":
        users.permissions_for(caller_of(name))
        assert len(users._permissions) <= len(users._role_sets._merges) <= 3


def test_deleted_role_grants_nothing_to_an_imported_user_that_has_listed_it_twice():
    source = fleet(grant("agent", "READ", b"k"), rpc.AuthUserAddRequest(name="ann")).export()
    next(user for user in source.users if user.name == b"ann").roles.extend(["agent", "agent"])
    users = AuthStore([])
    users.replace(source)
    assert users.permissions_for(caller_of("ann")).may_read(b"k")
    users.execute(rpc.AuthRoleDeleteRequest(role="agent"))
    assert not users.permissions_for(caller_of("ann")).may_read(b"k")
