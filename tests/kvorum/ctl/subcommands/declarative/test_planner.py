"""The planner of `kvorumctl cluster apply`, against a model."""

import random
from itertools import product

import pytest

from kvorum import Keyspace, KeyspaceSettings
from kvorum.ctl.admin.accounts import Scope, User
from kvorum.ctl.subcommands.declarative import report
from kvorum.ctl.subcommands.declarative.model import InvalidFile, Server, Stage
from kvorum.ctl.subcommands.declarative.planner import Options, plan_apply
from kvorum.ctl.subcommands.declarative.reader import read_declaration
from kvorum.ctl.subcommands.declarative.writer import export
from tests.kvorum.ctl.subcommands.declarative.plans import keyspace, plan, steps_of
from tests.kvorum.ctl.subcommands.declarative.states import EMPTY, execute, granted, random_state, with_keyspaces_of
from tests.seeds import rounds, seed

PRUNE = Options(prune=True)


def run(planned, state, rng=None):
    for step in steps_of(planned, rng):
        state = execute(state, step)
    return state


@pytest.mark.rounds
def test_apply_interrupted_after_any_step_is_finished_by_the_next_and_keeps_lasting_permissions():
    rng = random.Random(seed())
    for _ in range(rounds(400, in_make_test=12)):
        state = random_state(rng)
        target = with_keyspaces_of(random_state(rng), state)
        declaration = read_declaration(export(target).encode())
        lasting = granted(state) & granted(target)
        for step in steps_of(plan_apply(declaration, state, PRUNE), rng):
            state = execute(state, step)
            assert lasting <= granted(state)
            assert run(plan_apply(declaration, state, PRUNE), state, rng) == target
        assert state == target
        final = plan_apply(declaration, state, PRUNE)
        assert (final.changes, steps_of(final), final.skipped, final.unlisted) == ([], [], [], [])


@pytest.mark.rounds
def test_apply_without_prune_removes_no_user_role_or_common_name():
    rng = random.Random(seed())
    applied = 0
    for _ in range(rounds(400, in_make_test=30)):
        before = random_state(rng)
        text = export(random_state(rng))
        try:
            after = run(plan(text, before), before, rng)
        except InvalidFile as error:
            assert all("also has the" in problem for _, problem in error.problems)
            continue
        applied += 1
        names = {copy.name: set(copy.settings.common_names) for copy in after.keyspaces}
        assert before.users.keys() <= after.users.keys() and before.roles.keys() <= after.roles.keys()
        assert all(set(copy.settings.common_names) <= names[copy.name] for copy in before.keyspaces)
        assert not plan(text, after).changes
    assert applied


@pytest.mark.slow
def test_every_change_of_one_scope_in_two_roles_keeps_the_lasting_permissions():
    def state(first, second, roles):
        permissions = {name: {Scope(b"k"): access} if access else {} for name, access in (("a", first), ("b", second))}
        return EMPTY._replace(roles=permissions, users={"alice": User(frozenset(roles))})

    kinds = (None, "read", "write", "readwrite")
    states = [state(*choice) for choice in product(kinds, kinds, ("a", "b", "ab"))]
    for target in states:
        declaration = read_declaration(export(target).encode())
        for current in states:
            lasting = granted(current) & granted(target)
            for step in steps_of(plan_apply(declaration, current, PRUNE)):
                current = execute(current, step)
                assert lasting <= granted(current)


def test_omitted_settings_and_sections_stay_even_with_prune():
    state = EMPTY._replace(
        roles={"app": {Scope(b"k"): "read"}},
        users={"alice": User(frozenset({"app"}))},
        keyspaces=[keyspace("other"), keyspace("shop", quota_bytes=5, retention_revisions=9, common_names=("cn",))],
    )
    assert not plan("{}", state, prune=True).changes
    planned = plan("users: {alice: }\nkeyspaces: {shop: {watches: 7}}", state, prune=True)
    assert report.format_diff(planned) == (
        "~ keyspace shop: watches 0 -> 7\nNot in the file: keyspace other: an apply never deletes a keyspace\n"
    )
    assert [step.settings for step in steps_of(planned)] == [KeyspaceSettings(watches=7)]


@pytest.mark.parametrize("users", ["{}", "{root: {roles: []}, admin: {roles: []}}"])
def test_prune_keeps_root_and_the_callers_access(users):
    admins = {name: User(frozenset({"root", "ops"})) for name in ("root", "admin", "former")}
    state = EMPTY._replace(roles={"root": {}, "ops": {}, "old": {}}, users=admins)
    planned = plan(f"roles: {{}}\nusers: {users}", state, prune=True, callers=frozenset({"admin"}))
    after = run(planned, state)
    kept = {"root", "ops"} if users == "{}" else {"root"}
    assert {name: user.roles for name, user in after.users.items()} == {"root": kept, "admin": kept}
    assert set(after.roles) == kept and len(planned.skipped) == 2


@pytest.mark.parametrize("copy_state", ["replica", "frozen", "retired", "importing", "moved"])
def test_inactive_keyspace_is_neither_changed_nor_created(copy_state):
    planned = plan("keyspaces: {shop: {quota: 1GiB}}", EMPTY._replace(keyspaces=[keyspace("shop", copy_state)]))
    assert not planned.changes and not steps_of(planned)
    assert [copy_state in note.text for note in planned.skipped] == [True]


@pytest.mark.parametrize("default_state", ["replica", "frozen", "retired"])
def test_inactive_default_keyspace_gets_no_settings_users_or_new_keyspaces(default_state):
    state = EMPTY._replace(default=EMPTY.default._replace(state=default_state), keyspaces=[keyspace("own")])
    planned = plan("quota: 1GiB\nroles: {r: []}\nusers: {u: }\nkeyspaces: {new: , own: {watches: 1}}", state)
    assert [step.name for step in steps_of(planned)] == ["own"]
    assert [note.name for note in planned.skipped] == ["", "r", "u", "new"]


FULL = EMPTY._replace(
    default=Keyspace("", "active", 0, 3000, KeyspaceSettings(retention_seconds=0, retention_revisions=9)),
    effective_quota_bytes=9000,
    keyspaces=[
        keyspace("away", "moved", common_names=("gone",)),
        keyspace("over", used_bytes=3000, quota_bytes=1000),
        keyspace("shop", used_bytes=3000, common_names=("cn",), authorities=("host",)),
    ],
    roles={"app": {}},
    users={"alice": User(no_password=False), "a*": User(is_pattern=True)},
)


@pytest.mark.parametrize(
    ("text", "options", "problem"),
    [
        ("quota: 2kB", {}, "--allow-over-quota"),
        ("keyspaces: {shop: {quota: 3kB}}", {}, "--allow-over-quota"),
        ("keyspaces: {over: {quota: 500}}", {}, "--allow-over-quota"),
        ("auto-compaction-retention: 8", {}, "ambiguous"),
        ("keyspaces: {new: {common-name: cn}}", {"prune": True}, 'keyspace "shop" also has the common name "cn"'),
        ("keyspaces: {new: {common-name: cn}, shop: {common-name: []}}", {}, "only --prune removes"),
        ("keyspaces: {new: {common-name: gone}}", {}, "keyspace delete away"),
        ("keyspaces: {new: {authority: 'HOST:1'}}", {}, 'also has the authority "host:1"'),
        ("users: {bob: {roles: [ap]}}", {}, "neither in the file nor in the cluster"),
        ("{roles: {}, users: {bob: {roles: [app]}}}", {"prune": True}, "--prune would remove"),
        ("users: {alice: {no-password: true}}", {}, "exists with `no-password: false`"),
        ("users: {a*: {pattern: false}}", {}, "exists with `pattern: true`"),
        ("roles: {app: [{read: b, end: a}]}", {}, "the range is empty"),
        ("roles: {app: [{read: ''}]}", {}, "the key is empty"),
    ],
)
def test_file_that_conflicts_with_the_cluster_is_rejected_with_its_line(text, options, problem):
    with pytest.raises(InvalidFile) as raised:
        plan(f"# first\n{text}", FULL, **options)
    ((line, found),) = raised.value.problems
    assert line == 2 and problem in found


@pytest.mark.parametrize(
    ("text", "allow_over_quota"),
    [("keyspaces: {over: {quota: 2kB}}", False), ("quota: 0", False), ("quota: 3001", False), ("quota: 1", True)],
)
def test_quota_that_rises_fits_or_is_overridden_is_applied(text, allow_over_quota):
    assert len(steps_of(plan(text, FULL, allow_over_quota=allow_over_quota))) == 1


@pytest.mark.parametrize(
    ("server", "text", "problem"),
    [
        (Server.KEYSPACE, "quota: 1GiB", "quota needs a kvorum member"),
        (Server.ETCD, "keyspaces: {}", "keyspaces needs a kvorum member"),
        (Server.ETCD, "users: {a*: {pattern: true}}", "etcd has no user patterns"),
        (Server.ETCD, "roles: {r: [{read: '{user}', per-user: true}]}", "etcd has no per-user"),
    ],
)
def test_part_that_the_server_lacks_is_rejected(server, text, problem):
    with pytest.raises(InvalidFile, match=problem):
        plan(text, EMPTY._replace(server=server))


def test_common_name_that_stays_in_another_keyspace_is_released_first_and_without_a_warning():
    state = EMPTY._replace(keyspaces=[keyspace("a", common_names=("kept", "lost")), keyspace("b")])
    planned = plan("keyspaces: {b: {common-name: kept}, a: {common-name: []}}", state, prune=True)
    assert [step.settings.common_names for step in planned.steps[Stage.RELEASE_IDENTITIES]] == [["lost"]]
    assert ['"lost" will be released' in note.text for note in planned.warnings] == [True]


def test_new_user_that_replaces_a_pattern_causes_a_warning():
    state = EMPTY._replace(roles={"r": {}}, users={"a*": User(frozenset("r"), True)}, auth_enabled=True)
    assert [note.name for note in plan("users: {a1: , b1: }", state).warnings] == ["a1"]
