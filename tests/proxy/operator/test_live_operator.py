"""The calls that a proxy makes on its own behalf, with authentication enabled."""

import json
import os
import signal
import time
from urllib.request import urlopen

import pytest

from kvorum.pb.rpc_pb2 import AuthUserChangePasswordRequest, MemberListRequest, PutRequest, RangeRequest
from loadtest.harness.launcher import Kind
from tests.calls import OK, Api
from tests.differential.realm import Realm
from tests.long_steps import WARNING
from tests.servers import start, start_proxy
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

OWN_CALLS = {"endpoints-auto-sync-interval": "50ms", "resolver-prefix": "proxies", "resolver-ttl": "3"}
OPERATOR = {"operator-user": "operator:secret"}


@pytest.fixture(params=[Kind.KVORUM, pytest.param(Kind.ETCD, marks=pytest.mark.full)])
def realm(request):
    with start(request.param) as server:
        realm = Realm(request.param, server.address)
        realm.enable_auth()
        realm.add_user("operator", roles=["root"])
        yield realm
        realm.close()


def registered(realm):
    return realm(RangeRequest(key=b"proxies/", range_end=b"proxies0")).kvs


def warnings(proxy):
    return [record for record in proxy.log_records() if record["level"] != "info" and record["msg"] != WARNING]


def test_sync_and_registration_use_the_operator_login_and_clients_do_not(realm):
    alias = realm.address.replace("127.0.0.1", "localhost")
    with start_proxy([alias], OWN_CALLS | OPERATOR) as proxy, Api(proxy.address) as api:
        wait_for(lambda: registered(realm) and proxy.log_records("synced endpoints"))
        realm(PutRequest(key=b"proxies/other", value=b'{"Addr":"other.test:1"}'))
        assert api.status(RangeRequest(key=b"a")) != OK
        api.metadata = realm.root.metadata
        wait_for(lambda: len(api(MemberListRequest()).members) == 2)
        for path in ("health", "proxy/health", "metrics"):
            urlopen(f"http://{proxy.address}/{path}", timeout=DEADLINE_S).close()
        proxy.stop()
    assert [kv.key for kv in registered(realm)] == [b"proxies/other"]


@pytest.mark.full
@pytest.mark.timed
def test_registration_keeps_its_lease_when_the_token_becomes_invalid(realm):
    with start_proxy([realm.address], OWN_CALLS | OPERATOR | {"endpoints-auto-sync-interval": "0"}) as proxy:
        wait_for(lambda: registered(realm))
        before = registered(realm)
        for _ in range(3):
            realm(AuthUserChangePasswordRequest(name="operator", password="secret"))
            time.sleep(1.5)
        assert registered(realm) == before and not warnings(proxy)


@pytest.mark.parametrize(
    "flags", [{}, pytest.param({"operator-user": "operator:wrong", "workers": "2"}, marks=pytest.mark.full)]
)
def test_missing_or_wrong_login_is_logged_once_with_the_remedy(realm, flags):
    with start_proxy([realm.address], OWN_CALLS | flags) as proxy:
        wait_for(lambda: warnings(proxy))
        time.sleep(1.2)  # every call has been retried by then
        (warning,) = warnings(proxy)
        assert "--operator-user" in str(warning)


@pytest.mark.full
def test_leasing_reports_once_that_it_serves_no_reads(realm):
    with start_proxy([realm.address], OWN_CALLS | OPERATOR | {"experimental-leasing-prefix": "owners/"}) as proxy:
        wait_for(lambda: warnings(proxy))
        time.sleep(1)
        assert len(proxy.log_records("leasing")) == 1


@pytest.mark.full
@pytest.mark.timed  # each endpoint sync must finish within 1 s
def test_files_operator_measures_storage_and_survives_a_wrong_reload(realm, tmp_path):
    def write(password):
        tenant = {"name": "a", "namespace": "a/", "default": True, "limits": {"keys": 5}}
        path.write_text(json.dumps({"operator": {"user": "operator", "password": password}, "tenants": [tenant]}))

    path = tmp_path / "tenants.yaml"
    write("secret")
    flags = OWN_CALLS | {"namespaces-file": str(path), "serve-keyspaces": "true", "resolver-ttl": "600"}
    with start_proxy([realm.address], flags) as proxy, Api(proxy.address, metadata=realm.root.metadata) as api:
        assert api.status(PutRequest(key=b"k")) == OK
        wait_for(lambda: registered(realm))
        write("wrong")
        os.kill(proxy.pid, signal.SIGHUP)
        wait_for(lambda: proxy.log_records("rejects the operator's login"))
        proxy.stop()
        assert not registered(realm) and not proxy.log_records("cannot get the members")
