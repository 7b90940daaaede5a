"""Patroni's store client, etcd3gw and tooz, through each kind of proxy."""

import contextlib
import json
import os
import subprocess
import sys
from types import SimpleNamespace
from unittest import mock

import pytest

from kvorum import Client
from kvorum.client import api
from kvorum.client.operator_api import PROVISION
from kvorum.pb.operator_pb2 import CreateRequest
from kvorum.pb.rpc_pb2 import RangeRequest
from loadtest.harness.deployment import Deployment, tenant
from loadtest.harness.secure_cluster import PASSWORD, disposable_cluster
from tests.servers import COMMON_FLAGS, SUBJECT, start_kvorum, start_proxy
from tests.waiting import DEADLINE_S

# These libraries import eventlet, whose resolver would patch dnspython for all other tests of this process.
with mock.patch.dict(os.environ, EVENTLET_NO_GREENDNS="yes"):
    etcd3gw = pytest.importorskip("etcd3gw")
    Etcd3Exception = pytest.importorskip("etcd3gw.exceptions").Etcd3Exception
    coordination = pytest.importorskip("tooz.coordination")
assert "eventlet.support.greendns" not in sys.modules

pytestmark = [pytest.mark.live, pytest.mark.slow]

TENANTS = {
    "authority": [
        {"name": "a", "namespace": "a/", "authorities": ["localhost"]},
        {"name": "rest", "namespace": "rest/", "default": True},
    ],
    "tls-prefix": [{"name": "a", "namespace": "a/", "common_names": ["a"]}],
    "tls-user": [{"name": "a", "namespace": "a/", "users": ["root"]}],
    "tls-keyspace": [tenant("a")],
    "tls-keyspace-user": [tenant("a")],
}
FLAGS = {"plain": {"advertise-client-url": "127.0.0.1:23790"}, "namespace": {"namespace": "a/"}}
COSTLY = ["plain", "namespace", "tls-prefix", "tls-user", "tls-keyspace", "tls-keyspace-user"]

PATRONI = """
import json, sys, time
from patroni.dcs import get_dcs

config = {"scope": "pg", "ttl": 600, "retry_timeout": 60, "loop_wait": 1, "etcd3": json.loads(sys.argv[1])}
first, second = (get_dcs(config | {"name": name}) for name in ("first", "second"))
assert first.attempt_to_acquire_leader() and not second.attempt_to_acquire_leader()
while not (first.get_cluster().leader and second.get_cluster().leader):
    time.sleep(0.01)
assert first.delete_leader(first.get_cluster().leader)
while second.get_cluster().leader:  # its watch reports the deletion
    time.sleep(0.01)
assert second.attempt_to_acquire_leader()
print(*second._client.machines_cache)
"""
"""It runs in a process of its own, because Patroni's threads cannot be stopped."""


@pytest.fixture(scope="module", params=["authority", *(pytest.param(name, marks=pytest.mark.full) for name in COSTLY)])
def site(request, tmp_path_factory):
    kind = request.param
    flags = FLAGS.get(request.param)
    tls = None
    if flags is None:
        path = tmp_path_factory.mktemp("proxy") / "tenants.yaml"
        path.write_text(json.dumps({"tenants": TENANTS[kind], "operator": {"user": "root", "password": PASSWORD}}))
        flags = {"namespaces-file": str(path)}
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        if kind.startswith("tls"):
            cluster = enter(disposable_cluster(SUBJECT, COMMON_FLAGS, size=1))
            if kind != "tls-prefix":
                cluster.enable_auth({})
            root = enter(cluster.client(cluster.addresses))
            tls = Deployment([cluster]).tls("a")
            if "keyspace" in kind:
                root.call(PROVISION, CreateRequest(name="a", nonce=1, lineage=1))
            proxy = enter(cluster.proxy(flags))
        else:
            member = enter(start_kvorum())
            root = enter(Client([member.address], timeout=DEADLINE_S))
            proxy = enter(start_proxy([member.address], flags))
        if kind == "tls-keyspace-user":
            with Client([proxy.address], tls=tls, timeout=DEADLINE_S) as owner:
                owner.add_role("root")
                owner.add_user("root", PASSWORD)
                owner.grant_role("root", "root")
                owner.enable_auth()
        address = proxy.address.replace("127.0.0.1", "localhost") if kind == "authority" else proxy.address
        files = tuple(map(str, (tls.ca, tls.certificate, tls.key))) if tls else ()
        yield SimpleNamespace(kind=kind, root=root, address=address, files=files, scheme="https" if tls else "http")


def tls_options(site, *names):
    return dict(zip(names or ("ca_cert", "cert_cert", "cert_key"), site.files, strict=False))


def prepare(site, client):
    client.session.trust_env = False  # a CA bundle in the environment would override the client's
    if site.kind.endswith("user"):  # etcd3gw has no login of its own
        reply = client.post(client.get_url("/auth/authenticate"), json={"name": "root", "password": PASSWORD})
        client.session.headers["Authorization"] = reply["token"]


@pytest.fixture
def client(site):
    host, port = site.address.split(":")
    client = etcd3gw.client(host, int(port), protocol=site.scheme, timeout=DEADLINE_S, **tls_options(site))
    with client.session:
        prepare(site, client)
        yield client


@pytest.mark.rotating
def test_patroni_hands_over_its_leader_key_and_stays_at_the_proxy(site, client):
    url = f"{site.scheme}://{site.address}"
    assert [member["clientURLs"] for member in client.members()] == [[url]]  # before Patroni follows the list
    section = {"hosts": [site.address], "protocol": site.scheme, **tls_options(site, "cacert", "cert", "key")}
    if site.kind.endswith("user"):
        section |= {"username": "root", "password": PASSWORD}
    output = subprocess.check_output([sys.executable, "-c", PATRONI, json.dumps(section)], timeout=DEADLINE_S)
    assert output.decode().split() == [url] and client.get("/service/pg/leader") == [b"second"]
    stored = [kv.key for kv in site.root.call(api.RANGE, RangeRequest(key=b"\0", range_end=b"\0")).kvs]
    prefixes = [key.removesuffix(b"/service/pg/leader") for key in stored if key.endswith(b"/leader")]
    assert prefixes == ([] if "keyspace" in site.kind else [b"" if site.kind == "plain" else b"a/"])


def test_etcd3gw_reads_writes_watches_and_locks(site, client):
    lease = client.lease(600)
    assert client.create("k", "1", lease) and client.replace("k", "1", "2") and client.get("k") == [b"2"]
    assert lease.refresh() == 600 and lease.revoke() and client.status()["version"]
    events, cancel = client.watch("k", start_revision=1)
    assert [next(events)["kv"]["value"] for _ in range(2)] == [b"1", b"2"]
    cancel()
    with client.lock("lock", 600):
        assert not client.lock("lock", 600).acquire()
    if site.kind in TENANTS:
        with pytest.raises(Etcd3Exception, match="Forbidden"):
            client.post(client.get_url("/cluster/member/remove"), json={"ID": 1})


def test_lock_service_responds_as_at_a_member(client):
    reply = client.post(client.get_url("/lock/lock"), json={"name": "bG9jaw=="})
    assert reply.keys() == {"header", "key"}
    with pytest.raises(Etcd3Exception) as raised:
        client.post(client.get_url("/lock/lock"), json={"name": "bG9jaw==", "lease": 1})
    assert json.loads(raised.value.detail_text).keys() == {"code", "message"}


def test_tooz_locks_and_groups(site):
    url = f"etcd3+{site.scheme}://{site.address}?timeout=600"
    options = tls_options(site)
    first, second = members = [coordination.get_coordinator(url, name, **options) for name in (b"first", b"second")]
    with contextlib.ExitStack() as stack:
        for member in members:
            stack.enter_context(member.client.session)
            prepare(site, member.client)
            member.start()
            stack.callback(member.stop)
            member.join_group_create(b"group")
        assert first.get_members(b"group").get() == {b"first", b"second"}
        with first.get_lock(b"tooz"):
            first.heartbeat()
            assert not second.get_lock(b"tooz").acquire(blocking=False)
        assert second.get_lock(b"tooz").acquire(blocking=False)
