"""Deleting a user or pattern gives no name more access, unless the operator allows that."""

import random

import pytest

from kvorum.ctl.admin.accounts import RevokedNames, Scope, User
from kvorum.ctl.subcommands.declarative.model import InvalidFile, OnGain, RevokeNames
from kvorum.ctl.subcommands.declarative.writer import export
from tests.kvorum.ctl.subcommands.declarative.plans import plan, steps_of
from tests.kvorum.ctl.subcommands.declarative.states import EMPTY, execute
from tests.seeds import rounds, seed

ROLES = {
    "none": {},
    "own": {Scope(b"/agents/{user}/", b"/agents/{user}0", True): "readwrite"},
    "read-own": {Scope(b"/agents/{user}/", b"/agents/{user}0", True): "read"},
    "seven": {Scope(b"/agents/agent-7/", b"/agents/agent-70"): "readwrite"},
    "all": {Scope(b"\0", b"\0"): "readwrite"},
    "low": {Scope(b"/agents/", b"/agents/agent-7/m"): "readwrite"},
    "high": {Scope(b"/agents/agent-7/m", b"/b"): "readwrite"},
}


def state_of(users, revoked=()):
    accounts = {name: User(frozenset(roles.split()), name.endswith("*")) for name, roles in users.items()}
    return EMPTY._replace(roles=ROLES, users=accounts, revoked=RevokedNames(frozenset(revoked), 2))


def prune(before, after, **options):
    return plan(export(state_of(after)), before, prune=True, **options)


@pytest.mark.parametrize(
    ("name", "own_roles", "pattern_roles", "gains"),
    [
        ("agent-7", "", "own", True),
        ("agent-7", "read-own", "own", True),
        ("agent-7", "own", "own all", True),
        ("agent-7", "low", "own", True),
        ("agent-8", "seven", "own", True),
        ("agent-7*", "read-own", "own", True),
        ("agent-7*", "seven", "own", True),
        ("agent-7*", "low", "own", True),
        ("agent-7", "", "none", False),
        ("agent-7", "own", "own", False),
        ("agent-7", "own", "read-own", False),
        ("agent-7", "seven", "own", False),
        ("agent-7", "low high", "own", False),
        ("agent-7", "root", "all", False),
        ("agent-7*", "all", "own", False),
        ("agent-7*", "own", "read-own", False),
        ("agent-a/b", "", "own", False),
        ("other", "", "all", False),
    ],
)
def test_prune_stops_only_if_a_name_would_gain_access(name, own_roles, pattern_roles, gains):
    after = {"agent-*": pattern_roles}
    before = state_of(after | {name: own_roles})
    if gains:
        with pytest.raises(InvalidFile, match=r"MORE access.*--allow-pattern"):
            prune(before, after)
    planned = prune(before, after, on_gain=OnGain.ALLOW if gains else OnGain.STOP)
    assert [step.user for step in steps_of(planned)] == [name]


def test_pattern_that_the_same_file_adds_counts():
    with pytest.raises(InvalidFile, match="MORE access"):
        prune(state_of({"agent-7": ""}), {"agent-*": "own"})


def test_names_are_revoked_before_their_deletion_within_the_limit():
    after = {"agent-*": "own"}
    users = after | {"agent-1": "", "agent-2": "", "agent-3": "own"}
    planned = prune(state_of(users, ["agent-2"]), after, on_gain=OnGain.REVOKE)
    assert steps_of(planned)[0] == RevokeNames(("agent-1",))
    with pytest.raises(InvalidFile, match="at most 2 revoked names"):
        prune(state_of(users, ["other"]), after, on_gain=OnGain.REVOKE)
    for before in (state_of(users)._replace(revoked=None), state_of(after | {"agent-1*": ""})):
        with pytest.raises(InvalidFile, match="keep it and revoke its roles"):
            prune(before, after, on_gain=OnGain.REVOKE)


def roles_of(state, name):
    matches = [user for user in state.users if user == name or (user.endswith("*") and name.startswith(user[:-1]))]
    return state.users[max(matches, key=lambda user: (user == name, len(user)))].roles if matches else frozenset()


@pytest.mark.rounds
def test_no_step_of_an_accepted_prune_gives_a_deleted_name_another_role():
    rng = random.Random(seed())
    accepted = 0
    roles = {name: {Scope(name.encode()): "read"} for name in "xyz"}
    for _ in range(rounds(3000, in_make_test=150)):
        users = {name: " ".join(rng.sample("xyz", rng.randint(0, 3))) for name in ("*", "a*", "ab*", "abc*", "abcd")}
        kept = {name: " ".join(rng.sample("xyz", rng.randint(0, 1))) for name in rng.sample(sorted(users), 2)}
        state = before = state_of(users)._replace(roles=roles)
        try:
            planned = plan(export(state_of(kept)._replace(roles=roles)), before, prune=True)
        except InvalidFile:
            continue
        accepted += 1
        for step in steps_of(planned, rng):
            state = execute(state, step)
            for name in (deleted.replace("*", "-") for deleted in users.keys() - kept.keys()):
                assert roles_of(state, name) <= roles_of(before, name)
    assert accepted
