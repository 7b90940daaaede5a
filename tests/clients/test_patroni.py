"""Patroni with an `etcd:` section, which uses the v2 API, on three members with mTLS and v2 authentication."""

import contextlib
import json

import pytest

from loadtest.harness.launcher import wait_until
from loadtest.harness.secure_cluster import PASSWORD, disposable_cluster
from tests.clients.patroni import SCOPE, Patroni, postgres_bin_dir
from tests.servers import COMMON_FLAGS, FAST_ELECTIONS, SUBJECT
from tests.v2 import FLAGS, V2

pytestmark = pytest.mark.live

DEADLINE_S = 120.0
LEADER = f"/service/{SCOPE}/leader"


def restrict_to_patroni(v2):
    patterns = {"kv": {"read": ["/service/*"], "write": ["/service/*"]}}
    for path, body in (
        ("roles/guest", {"role": "guest"}),
        ("roles/patroni", {"role": "patroni", "permissions": patterns}),
        ("users/root", {"user": "root", "password": PASSWORD}),
        ("users/patroni", {"user": "patroni", "password": PASSWORD, "roles": ["patroni"]}),
        ("enable", None),
    ):
        assert v2.call("PUT", f"auth/{path}", json=body).status in (200, 201)
    assert v2.get(LEADER).status == 401


@pytest.mark.full
def test_postgresql_fails_over_before_and_after_losing_the_etcd_leader(tmp_path):
    bin_dir = postgres_bin_dir()
    with disposable_cluster(SUBJECT, COMMON_FLAGS | FAST_ELECTIONS | FLAGS) as cluster, contextlib.ExitStack() as stack:

        def client(member):
            return V2(member.address, cluster.tls, ("root", PASSWORD))

        def node(key):
            with client(cluster.running[0]) as v2:
                return v2.get(key, quorum="true").json.get("node", {})

        def is_synchronous(standby):
            return json.loads(node(f"/service/{SCOPE}/sync").get("value", "{}")).get("sync_standby") == standby.name

        def fail_over(primary, standby, row):
            wait_until(lambda: is_synchronous(standby), f"{standby.name} to be a synchronous standby", DEADLINE_S)
            primary.sql(f"insert into kept values ({row})")
            assert node(LEADER)["value"] == primary.name and not standby.is_primary()
            primary.kill()
            with client(cluster.running[0]) as v2:
                index = node(LEADER)["modifiedIndex"]
                wait_until(standby.is_primary, f"the promotion of {standby.name}", DEADLINE_S)
                while (event := v2.get(LEADER, wait="true", waitIndex=index + 1).json)["action"] != "expire":
                    assert event["node"]["value"] == primary.name, "the standby did not wait for the expiry"
                    index = event["node"]["modifiedIndex"]
            assert node(LEADER)["value"] == standby.name
            assert standby.sql("select * from kept order by 1") == [(number,) for number in range(1, row + 1)]

        def is_leader(member):
            with client(member) as v2:
                return v2.call("GET", "stats/self").json["state"] == "StateLeader"

        with V2(cluster.addresses[0], cluster.tls) as guest:
            restrict_to_patroni(guest)
        section = {"hosts": cluster.addresses, "protocol": "https", "username": "patroni", "password": PASSWORD}
        first, second = nodes = [
            stack.enter_context(
                contextlib.closing(Patroni(name, tmp_path, bin_dir, {"etcd": section | cluster.client_flags}))
            )
            for name in ("pg1", "pg2")
        ]
        stack.callback(lambda: print(*(patroni.log_path.read_text() for patroni in nodes if patroni.log_path.exists())))
        first.start()
        wait_until(lambda: node(LEADER) and first.is_primary(), "the bootstrap", DEADLINE_S)
        first.sql("create table kept (number int)")
        second.start()
        fail_over(first, second, 1)

        first.start()
        wait_until(lambda: is_synchronous(first), "the old primary to rejoin", DEADLINE_S)
        before, started = node(LEADER), second.sql("select pg_postmaster_start_time()")
        next(member for member in cluster.members if is_leader(member)).kill()
        wait_until(lambda: any(map(is_leader, cluster.running)), "an election")
        index = node(LEADER)["modifiedIndex"]
        wait_until(lambda: node(LEADER).get("modifiedIndex", 0) > index, "a renewal of the leader key", DEADLINE_S)
        assert node(LEADER)["createdIndex"] == before["createdIndex"], "the leader key was lost"
        assert second.is_primary() and second.sql("select pg_postmaster_start_time()") == started, "it was demoted"
        fail_over(second, first, 2)
