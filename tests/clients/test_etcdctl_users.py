"""etcdctl's user and role commands give the same output with kvorum as with etcd, with and without authentication."""

import shlex

import pytest

from tests.clients.etcdctl import normalize, run
from tests.servers import start_etcd, start_kvorum

pytestmark = pytest.mark.live

ROOT = "--user root:secret"
ANN = "--user ann:hers"

LOW_BCRYPT_COST = {"bcrypt-cost": "4"}
"""etcdctl times a login out after two seconds, which logins at the default bcrypt cost may exceed on a busy machine."""

LINES = [
    "auth status",
    "auth enable",
    "user add root:secret",
    "user add root:again",
    "user add ann:hers",
    "user add cert --no-password",
    "user list",
    "user get ann",
    "user get nobody",
    "role add reader",
    "role add reader",
    "role add writer",
    "role list",
    "role grant-permission reader read r/ --prefix",
    "role grant-permission reader read a b",
    "role grant-permission writer readwrite w",
    "role grant-permission none read a",
    "role get reader",
    "role get writer -w json",
    "role get none",
    "user grant-role ann reader",
    "user grant-role ann writer",
    "user grant-role ann none",
    "user get ann --detail",
    "user revoke-role ann none",
    "put r/1 one",
    "auth enable",
    f"{ROOT} auth status",
    f"{ROOT} auth status -w json",
    f"{ROOT} auth enable",
    "get r/1",
    "put w 1",
    "user list",
    f"{ANN} get r/1",
    f"{ANN} get r/ --prefix",
    f"{ANN} get r/ --from-key",
    f"{ANN} get a b",
    f"{ANN} get w",
    f"{ANN} get x",
    f"{ANN} put w 2 --prev-kv",
    f"{ANN} put r/1 2",
    f"{ANN} del w",
    f"{ANN} del w --prefix",
    f"{ANN} user get ann",
    f"{ANN} user get root",
    f"{ANN} user list",
    f"{ANN} role get reader",
    f"{ANN} role get none",
    f"{ANN} auth disable",
    f"{ANN} member add x --peer-urls=http://127.0.0.1:1",
    "--user ann:wrong get r/1",
    "--user nobody:x get r/1",
    "--user cert:x get r/1",
    f"{ROOT} get r/ --prefix",
    f"{ROOT} role revoke-permission reader r/ --prefix",
    f"{ANN} get r/1",
    f"{ROOT} role revoke-permission reader r/ --prefix",
    f"{ROOT} role delete writer",
    f"{ANN} put w 3",
    f"{ROOT} user get ann",
    f"{ROOT} user delete root",
    f"{ROOT} role delete root",
    f"{ROOT} user revoke-role root root",
    f"{ROOT} user delete ann",
    f"{ANN} get a",
    f"{ROOT} auth disable",
    "auth status",
    "get r/1",
    "user delete root",
    "user list",
]


@pytest.mark.full
def test_user_and_role_commands_match_etcd() -> None:
    with start_kvorum(LOW_BCRYPT_COST) as kvorum, start_etcd(LOW_BCRYPT_COST) as etcd:
        for line in LINES:
            ours, theirs = (run(server, *shlex.split(line)) for server in (kvorum, etcd))
            results = (
                (result.status, normalize(result.out, server), normalize(result.error, server))
                for result, server in ((ours, kvorum), (theirs, etcd))
            )
            assert next(results) == next(results), line
