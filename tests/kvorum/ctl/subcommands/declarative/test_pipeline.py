"""A file that a pipeline applies cannot harm another cluster or keyspace, and a complete one leaves no drift."""

import json

import pytest

from kvorum.ctl.admin.accounts import User
from kvorum.ctl.subcommands.declarative import model
from kvorum.ctl.subcommands.declarative.guards import mass_removal
from kvorum.ctl.subcommands.declarative.model import InvalidFile, Server, State
from kvorum.ctl.subcommands.declarative.reader import read_declaration
from kvorum.ctl.subcommands.declarative.report import password_notes
from kvorum.ctl.subcommands.declarative.writer import export
from tests.kvorum.ctl.in_process import ctl
from tests.kvorum.ctl.subcommands.declarative.plans import keyspace, plan, steps_of
from tests.kvorum.ctl.subcommands.declarative.states import EMPTY
from tests.servers import start_in_process, start_in_process_proxy

PLACES = {
    "member": EMPTY,
    "prod": EMPTY._replace(cluster_name="prod"),
    "shop": State(Server.KEYSPACE, {}, {}, cluster_name="prod", keyspace_name="shop"),
    "proxy": State(Server.KEYSPACE, {}, {}, cluster_name="prod"),
    "namespace": State(Server.KEYSPACE, {}, {}, keyspace_name=None),
    "etcd": State(Server.ETCD, {}, {}),
}
COMPLETE = "complete: true\nquota: 0\nauto-compaction-retention: 0\n"
SHOP = "keyspaces:\n  shop: {quota: 0, auto-compaction-retention: 0}\n"


def problems(text, state):
    try:
        plan(text, state)
    except InvalidFile as error:
        return error.problems
    return []


@pytest.mark.parametrize(
    ("text", "accepted_at"),
    [
        ("roles: {}", set(PLACES)),
        ("keyspace: shop", {"shop"}),
        ("keyspace: mail", set()),
        ("keyspace: '-'", {"member", "prod", "proxy", "etcd"}),
        ("cluster: prod", {"prod", "shop", "proxy"}),
        ("cluster: staging", set()),
        ("cluster: prod\nkeyspace: '-'", {"prod", "proxy"}),
    ],
)
def test_file_is_accepted_only_at_the_cluster_and_keyspace_that_it_names(text, accepted_at):
    assert {place for place, state in PLACES.items() if not problems(text, state)} == accepted_at


@pytest.mark.parametrize(
    ("place", "accepted_at"),
    [("prod", {"prod"}), ("shop", {"shop"}), ("etcd", {"member", "prod", "proxy", "etcd"}), ("namespace", set(PLACES))],
)
def test_export_names_its_place(place, accepted_at):
    text = export(PLACES[place])
    assert {place for place, state in PLACES.items() if not problems(text, state)} == accepted_at


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("keyspace: -\n", 'as in `keyspace: "-"`'),
        ("keyspace: Shop", "invalid name"),
        ("cluster: '-'", "invalid name"),
        ("cluster: {name: prod}", "single value"),
        ("complete: maybe", "true or false"),
        ("roles: {}\n---\nusers: {}", "second YAML document"),
        ("---\n---\n", "empty"),
        ("users: {ann: {x-roles: []}}", "unknown key"),
    ],
)
def test_mistake_names_its_cause(text, cause):
    with pytest.raises(InvalidFile) as raised:
        read_declaration(text.encode())
    assert cause in raised.value.problems[0][1]


@pytest.mark.parametrize("frame", ["{}", "---\n{}\n---\n", "{}\n--- # end\n", "---\n# head\n---\n{}\n...\n"])
def test_empty_documents_and_extension_keys_are_ignored(frame):
    text = frame.format("x-small: &small {quota: 1GiB}\nkeyspaces: {shop: *small, mail: {<<: *small, weight: 2}}")
    keyspaces = read_declaration(text.encode()).keyspaces
    assert [declared.values.quota_bytes for declared in keyspaces.values()] == [1 << 30, 1 << 30]


@pytest.mark.parametrize(
    ("permission", "warning"),
    [
        ("{read: /app/*}", "`*` is literal"),
        ("{read: /app/*, prefix: true}", "`*` is literal"),
        ("{write: '', prefix: true}", "empty prefix"),
        ("{write: '', from-key: true}", None),
        ("{read: /a*/b}", None),
    ],
)
def test_permission_that_probably_selects_other_keys_gets_a_warning(permission, warning):
    warnings = read_declaration(f"roles:\n  app: [{permission}]".encode()).warnings
    assert [(line, warning in text) for line, text in warnings] == ([(2, True)] if warning else [])


@pytest.mark.parametrize(
    ("users", "kept_users", "roles", "kept_roles", "needs_confirmation"),
    [
        (4, 0, 0, 0, False),
        (5, 0, 0, 0, True),
        (10, 5, 0, 0, False),
        (11, 5, 0, 0, True),
        (100, 100, 5, 0, True),
        (5, 0, 100, 100, True),
        (3, 0, 3, 0, True),
        (100, 60, 100, 60, False),
    ],
)
def test_prune_of_most_users_or_roles_needs_confirmation(users, kept_users, roles, kept_roles, needs_confirmation):
    state = EMPTY._replace(users={f"u{n}": User() for n in range(users)}, roles={f"r{n}": {} for n in range(roles)})
    kept = {"users": dict.fromkeys(list(state.users)[:kept_users]), "roles": {f"r{n}": [] for n in range(kept_roles)}}
    assert bool(mass_removal(plan(json.dumps(kept), state, prune=True), state)) == needs_confirmation
    assert not mass_removal(plan(json.dumps(kept), state), state)


@pytest.mark.parametrize(
    ("field", "value", "default"),
    [
        ("watches", 1, 0),
        ("weight", 5, 1),
        ("requests_per_second", 2.5, 0),
        ("read_bytes_per_second", 9, 0),
        ("write_bytes_per_second", 9, 0),
    ],
)
def test_complete_file_resets_an_omitted_limit(field, value, default):
    state = EMPTY._replace(keyspaces=[keyspace("shop", **{field: value})])
    assert not steps_of(plan(SHOP, state))
    step = steps_of(plan(COMPLETE + SHOP, state))[-1]
    assert {key: item for key, item in step.settings._asdict().items() if item is not None} == {field: default}


def test_complete_file_must_state_quotas_and_retentions():
    assert [(line, text.split(", ", 1)[1]) for line, text in problems("complete: true\nkeyspaces:\n  a:", EMPTY)] == [
        (1, "the top level must state its auto-compaction-retention; 0 is none"),
        (1, "the top level must state its quota; 0 is none"),
        (3, 'keyspace "a" must state its auto-compaction-retention; 0 is none'),
        (3, 'keyspace "a" must state its quota; 0 is none'),
    ]
    assert not problems("complete: true", PLACES["shop"])


def test_complete_file_counts_unlisted_objects_and_removes_them_only_with_prune():
    shop = keyspace("shop", common_names=("app",), authorities=("shop.example",))
    others = [keyspace("mail"), keyspace("copy", "replica"), keyspace("old", "moved")]
    default = EMPTY.default._replace(settings=keyspace("").settings)
    users = {"root": User(frozenset({"root"})), "ann": User()}
    state = State(Server.MEMBER, {"app": {}}, users, default, [shop, *others])

    planned = plan(COMPLETE + SHOP, state)
    assert not steps_of(planned)
    assert sorted(note.name for note in planned.undeclared) == ["ann", "app", "mail", "shop", "shop"]
    assert not plan(SHOP + "users: {}", state).undeclared

    pruned = plan(COMPLETE + SHOP, state, prune=True)
    assert [type(step) for step in steps_of(pruned)] == [model.DeleteUser, model.DeleteRole, model.UpdateKeyspace]
    assert steps_of(pruned)[-1].settings[4:6] == ((), ())
    assert [note.name for note in pruned.undeclared] == ["mail"]

    standby = state._replace(default=default._replace(state="replica"), keyspaces=others[1:])
    assert not plan(COMPLETE, standby).undeclared


def test_complete_file_revokes_omitted_roles_but_not_those_of_root():
    users = {"root": User(frozenset({"root"})), "ann": User(frozenset({"app"}))}
    state = PLACES["shop"]._replace(roles={"app": {}}, users=users)
    planned = plan("complete: true\nroles: {app: []}\nusers: {root: {}, ann: {}}", state)
    assert steps_of(planned) == [model.RevokeRole("ann", "app")]


@pytest.mark.parametrize(
    ("place", "step"), [("shop", '`auth enable` in the keyspace "shop"'), ("proxy", "`kvorumctl auth enable`")]
)
def test_advice_to_enable_authentication_is_for_the_files_keyspace(place, step):
    (warning,) = plan("roles: {app: []}", PLACES[place]._replace(auth_enabled=False)).warnings
    assert warning.text.endswith(step)


def test_only_users_with_a_random_password_are_named_with_their_command():
    planned = plan("users: {ann: , 'a b': , -x: , bob: {no-password: true}, 'c*': {pattern: true}}")
    assert [note.text.split("`")[1] for note in password_notes(planned, "shop")] == [
        "kvorumctl --keyspace=shop user passwd ann",
        "kvorumctl --keyspace=shop user passwd 'a b'",
        "kvorumctl --keyspace=shop user passwd -- -x",
    ]


@pytest.mark.slow
@pytest.mark.live
def test_tenants_file_cannot_prune_the_cluster(tmp_path):
    def apply(server, text, flags="", answer=""):
        (tmp_path / "file.yaml").write_text(text)
        return ctl(server, f"cluster apply -f {tmp_path}/file.yaml {flags}", lambda: answer)

    users = "users: {" + ", ".join(f"u{number}: {{no-password: true}}" for number in range(5)) + "}\n"
    with start_in_process({"bcrypt-cost": "4"}) as member:
        assert "cluster update --name=prod" in apply(member, "cluster: prod").errors
        assert ctl(member, "cluster update --name=prod").status == 0
        assert "name prod" in ctl(member, "cluster status").out
        assert apply(member, "cluster: prod\n" + COMPLETE + SHOP + users).status == 0
        assert "--keyspace=shop user passwd app`" in apply(member, "users: {app: {}}", "--keyspace=shop").errors
        tenants = ctl(member, "--keyspace=shop cluster export").out
        assert tenants.startswith("cluster: prod\nkeyspace: shop\n")

        rejected = apply(member, tenants, "--prune --yes")
        assert rejected.status == 128 and "Add --keyspace=shop" in rejected.errors
        assert apply(member, tenants, "--prune --keyspace=shop").out == "No changes\n"
        with start_in_process_proxy([member.address]) as proxy:
            assert apply(proxy, "cluster: prod\nkeyspace: '-'").status == 0
            assert apply(proxy, tenants).status == 128

        assert apply(member, COMPLETE + SHOP + users, "--check").status == 0
        assert apply(member, COMPLETE + SHOP, "--check").status == 1
        assert "needs confirmation or --yes" in apply(member, "users: {}", "--prune --dry-run").errors
        assert "not confirmed" in apply(member, "users: {}", "--prune").errors
        assert ctl(member, "user list").out.count("\n") == 5
        assert apply(member, "users: {}", "--prune", answer="yes").status == 0
        assert ctl(member, "user list").out == ""
