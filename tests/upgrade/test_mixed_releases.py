"""Real members of three releases in one cluster."""

from contextlib import closing
from urllib.request import urlopen

import pytest

from kvorum.pb.operator_pb2 import ChangeRequest
from loadtest.harness.cluster import Cluster, RefusedError, ask
from loadtest.harness.launcher import Kind
from tests.calls import Api
from tests.upgrade.releases import PREVIOUS, WITHOUT_AUTH, export, install


def test_users_are_rejected_until_every_member_supports_them(tmp_path):
    oldest, previous = export(WITHOUT_AUTH, tmp_path), export(PREVIOUS, tmp_path)
    with closing(Cluster(Kind.KVORUM, tmp_path)) as cluster:
        current, second, third = cluster.members

        def call(path, request):
            return ask(current.address, f"/v3/{path}", request, 30)

        def restart(member, tree):
            install(member, tree)
            member.restart()
            call("kv/put", {"key": "aw=="})

        def assert_rejected(*lacking):
            with pytest.raises(RefusedError, match='capability "auth"') as raised:
                call("auth/user/add", {"name": "root", "password": "secret"})
            assert {member for member in cluster.members if f"({member.name}," in str(raised.value)} == set(lacking)
            call("kv/put", {"key": "aw=="})

        install(second, oldest)
        install(third, oldest)
        cluster.start()
        assert_rejected(second, third)
        restart(second, None)
        assert_rejected(third)
        restart(third, previous)
        restart(second, oldest)  # a rollback withdraws the capabilities
        assert_rejected(second)
        restart(second, previous)
        call("auth/user/add", {"name": "root", "password": "secret"})
        for address in cluster.addresses:
            assert ask(address, "/v3/auth/user/list", {}, 30)["users"] == ["root"]
        with Api(current.address) as api:
            assert 'capability "replication"' in api.status(ChangeRequest(action="LINK", new_id=1, lineage=1)).message
        assert not any(member.logged("process failed") for member in cluster.members)
        with urlopen(f"http://{current.peer_address}/members", timeout=30) as response:
            assert response.headers["X-Kvorum-Requires"] == "auth"
