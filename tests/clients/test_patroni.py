"""Patroni with mTLS and authentication: at members through the v2 API, and at proxies through the JSON API."""

import contextlib
import json
import time

import pytest

from kvorum.client import api
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import RangeRequest
from loadtest.harness.launcher import wait_until
from loadtest.harness.secure_cluster import PASSWORD, disposable_cluster
from tests.clients.patroni import SCOPE, TTL_S, Patroni, postgres_bin_dir
from tests.servers import COMMON_FLAGS, FAST_ELECTIONS, SUBJECT
from tests.v2 import FLAGS, V2

pytestmark = [pytest.mark.live, pytest.mark.full]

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


def test_postgresql_survives_the_loss_of_a_proxy_and_fails_over_through_another(tmp_path):
    bin_dir = postgres_bin_dir()
    with disposable_cluster(SUBJECT, COMMON_FLAGS, size=1) as cluster, contextlib.ExitStack() as stack:
        enter = stack.enter_context
        cluster.enable_auth({"patroni": "db//service/"})  # it has no permission outside the proxies' namespace
        flags = {"namespace": "db/", "resolver-prefix": "proxies", "resolver-ttl": "60"}
        proxies = [enter(cluster.proxy(flags | {"operator-user": f"root:{PASSWORD}"})) for _ in range(2)]
        wait_until(lambda: all(proxy.log_records("registered session") for proxy in proxies), "the registrations")
        root = enter(cluster.client(cluster.addresses))

        def entry(name):
            kvs = root.call(api.RANGE, RangeRequest(key=f"db//service/{SCOPE}/{name}".encode())).kvs
            return kvs[0] if kvs else KeyValue()

        # Patroni learns of the second proxy from the member list.
        section = {"hosts": [proxies[0].address], "protocol": "https", "username": "patroni", "password": PASSWORD}
        first, second = nodes = [
            enter(contextlib.closing(Patroni(name, tmp_path, bin_dir, {"etcd3": section | cluster.client_flags})))
            for name in ("pg1", "pg2")
        ]
        stack.callback(lambda: print(*(patroni.log_path.read_text() for patroni in nodes if patroni.log_path.exists())))
        first.start()
        wait_until(lambda: entry("leader").value and first.is_primary(), "the bootstrap", DEADLINE_S)
        first.sql("create table kept (number int)")
        second.start()
        wait_until(lambda: b"pg2" in entry("sync").value, "a synchronous standby", DEADLINE_S)

        leader = entry("leader")
        proxies[0].kill()
        time.sleep(TTL_S + 2)
        assert entry("leader") == leader and not second.is_primary()
        first.sql("insert into kept values (1)")
        first.kill()
        wait_until(second.is_primary, "the promotion", DEADLINE_S)
        assert entry("leader").value == b"pg2" and second.sql("select * from kept") == [(1,)]
