"""Random states of a cluster, and a model that executes steps as strictly as a member does."""

from kvorum import Keyspace, KeyspaceSettings
from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.ctl.admin.accounts import Scope, User
from kvorum.ctl.subcommands.declarative import model
from kvorum.ctl.subcommands.declarative.model import Server, State

EMPTY = State(Server.MEMBER, {}, {})
DEFAULTS = KeyspaceSettings(0, 0, 0, 1, (), (), 0, 0, 0, 0)

SCOPES = [
    *(Scope(key, end_of_prefix(key)) for key in (b"/a/", b"/a/b", b"\xff\xfe", "é: #\u2028".encode())),
    *(Scope(b"/a/"), Scope(b"/a/", b"/c"), Scope(b"/b", b"\0"), Scope(b"\0", b"\0"), Scope(b"null"), Scope(b"010")),
    *(Scope(b"/{user}/", b"/{user}0", True), Scope(b"/{user}/", b"/{user}0"), Scope(b"/{user}", b"", True)),
]
ROLES = ("app", "no", "~", "a: b")
USERS = {"alice": False, "1e3": False, "<<": False, "star*": False, "agent-*": True}
"""Whether each is a pattern."""
KEYSPACES = ("shop", "123", "true", "1.10")


def random_state(rng, *, for_etcd=False):
    scopes = [scope for scope in SCOPES if not (for_etcd and scope.per_user)]
    roles = {
        name: {scope: rng.choice(("read", "write", "readwrite")) for scope in _some(rng, scopes)}
        for name in _some(rng, ROLES)
    }
    users = {
        name: User(frozenset(_some(rng, [*roles] if USERS[name] else [*roles, "root"])), USERS[name], True)
        for name in _some(rng, [name for name in USERS if not (for_etcd and USERS[name])])
    }
    if for_etcd:
        return State(Server.ETCD, roles, users)
    names = sorted(_some(rng, KEYSPACES))
    owners = {identity: rng.choice(KEYSPACES) for identity in ("cn", "a, b", "off", "host", "other")}
    keyspaces = [
        Keyspace(name, "active", 0, 0, _random_settings(rng, [key for key in owners if owners[key] == name]))
        for name in names
    ]
    default = EMPTY.default._replace(settings=KeyspaceSettings(*_random_settings(rng, ())[:3]))
    return State(Server.MEMBER, roles, users, default, keyspaces)


def _some(rng, items):
    return rng.sample(list(items), rng.randint(0, len(items)))


def _random_settings(rng, identities):
    return KeyspaceSettings(
        rng.choice((0, 1 << 30, 500 * 10**6, 10**9 + 1)),
        *rng.choice(((0, 0), (3600, 0), (5400, 0), (601, 0), (0, 1000))),
        rng.choice((1, 2, 1000)),
        tuple(name for name in identities if name in ("cn", "a, b", "off")),
        tuple(name + rng.choice(("", ":2379")) for name in identities if name in ("host", "other")),
        rng.choice((0, 500, 1.5)),
        rng.choice((0, 1 << 20)),
        rng.choice((0, 10**7)),
        rng.choice((0, 10)),
    )


def with_keyspaces_of(target, before):
    """An apply deletes no keyspace, so the target must have those of `before`. They give up their identities."""
    names = {keyspace.name for keyspace in target.keyspaces}
    others = [keyspace._replace(settings=DEFAULTS) for keyspace in before.keyspaces if keyspace.name not in names]
    return target._replace(keyspaces=sorted([*target.keyspaces, *others]))


def execute(state, step):
    roles = {name: dict(role) for name, role in state.roles.items()}
    users = dict(state.users)
    keyspaces = {keyspace.name: keyspace for keyspace in state.keyspaces}
    default = state.default
    match step:
        case model.UpdateCluster(settings):
            default = _updated(default, settings)
        case model.CreateKeyspace(name, settings):
            assert name not in keyspaces
            keyspaces[name] = _updated(Keyspace(name, "active", 0, 0, DEFAULTS), settings)
        case model.UpdateKeyspace(name, settings):
            keyspaces[name] = _updated(keyspaces[name], settings)
        case model.AddRole(role):
            assert role not in roles
            roles[role] = {}
        case model.DeleteRole(role):
            del roles[role]
            users = {name: user._replace(roles=user.roles - {role}) for name, user in users.items()}
        case model.SetPermission(role, scope, None):
            del roles[role][scope]
        case model.SetPermission(role, scope, access):
            roles[role][scope] = access
        case model.AddUser(user, is_pattern, no_password, first_roles):
            assert user not in users
            users[user] = User(first_roles, is_pattern, no_password or is_pattern)
        case model.DeleteUser(user):
            del users[user]
        case model.GrantRole(user, role):
            assert role in roles or role == "root"
            users[user] = users[user]._replace(roles=users[user].roles | {role})
        case model.RevokeRole(user, role):
            assert role in users[user].roles
            users[user] = users[user]._replace(roles=users[user].roles - {role})
    identities = [
        name.partition(":")[0]
        for keyspace in keyspaces.values()
        for name in (*keyspace.settings.common_names, *keyspace.settings.authorities)
    ]
    assert len(identities) == len(set(identities)), "a member would reject a second owner"
    return state._replace(roles=roles, users=users, default=default, keyspaces=sorted(keyspaces.values()))


def _updated(keyspace, settings):
    values = {field: value for field, value in settings._asdict().items() if value is not None}
    values |= {field: tuple(values[field]) for field in values.keys() & {"common_names", "authorities"}}
    return keyspace._replace(settings=keyspace.settings._replace(**values))


def granted(state):
    """Each user's permissions, as (user, scope, "read" or "write")."""
    return {
        (name, scope, kind)
        for name, user in state.users.items()
        for role in user.roles - {"root"}
        for scope, access in state.roles[role].items()
        for kind in ("read", "write")
        if kind in access
    }
