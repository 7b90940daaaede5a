"""A login to a keyspace has two steps: the operator looks the keyspace up, and then its user logs in."""

import asyncio

import pytest

from kvorum import Client, EtcdError
from kvorum.client.keyspace import KeyspaceCore
from kvorum.client.operator_api import CREATE
from kvorum.pb.operator_pb2 import CreateRequest
from tests.servers import start_kvorum
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

OPERATOR = {"user": "root", "password": "secret", "timeout": DEADLINE_S}
TENANT = {"keyspace": "guarded", "keyspace_user": "root", "keyspace_password": "secret"}


@pytest.fixture(scope="module")
def member():
    with start_kvorum() as member, Client(member.address, timeout=DEADLINE_S) as operator:
        for number, name in enumerate(("open", "guarded"), 1):
            request = CreateRequest(name=name, nonce=number, lineage=number, settings={"quota_bytes": 1 << 20})
            operator.call(CREATE, request)
        with Client(member.address, keyspace="guarded", timeout=DEADLINE_S) as tenant:
            for db in (tenant, operator):
                db.add_user("root", "secret")
                db.grant_role("root", "root")
                db.enable_auth()
        yield member


@pytest.mark.parametrize("tenant", [TENANT, {"keyspace": "open"}], ids=["with a user", "without a user"])
def test_client_renews_an_operator_token_that_is_lost_after_the_lookup(member, monkeypatch, tenant):
    look_up = KeyspaceCore._look_up_keyspace

    async def look_up_and_restart(core):
        monkeypatch.undo()
        entry = await look_up(core)
        await asyncio.to_thread(member.restart)
        return entry

    monkeypatch.setattr(KeyspaceCore, "_look_up_keyspace", look_up_and_restart)
    with Client(member.address, **OPERATOR, **tenant) as db:
        assert db.put("k", "v").revision == 2


def test_wrong_keyspace_password_fails_the_login(member):
    with (
        Client(member.address, **OPERATOR, **TENANT | {"keyspace_password": "wrong"}) as db,
        pytest.raises(EtcdError, match="authentication failed"),
    ):
        db.get("k")
