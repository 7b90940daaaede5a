"""An embedded deployment serves tenants through its proxy, also with the certificates of `secret issue`."""

import shlex
from pathlib import Path

import pytest

from kvorum import Client, PermissionDenied
from kvorum.embed import Deployment
from tests.kvorum.ctl.in_process import ctl
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.slow, pytest.mark.live]


@pytest.fixture(scope="module")
def deployment():
    with Deployment() as deployment:
        deployment.add_tenant("shop")
        yield deployment


def test_tenants_are_isolated_and_users_need_permissions(deployment):
    deployment.add_tenant("bank")
    deployment.client("app", tenant="bank", timeout=DEADLINE_S).put("mode", "fast")
    assert deployment.client("other", tenant="bank", timeout=DEADLINE_S).get("mode").text == "fast"
    assert deployment.client("app", tenant="shop", timeout=DEADLINE_S).get("mode") is None
    assert deployment.root.get("mode") is None
    with pytest.raises(PermissionDenied):
        deployment.client("app", timeout=DEADLINE_S).get("mode")


def test_tenant_certificate_is_issued_with_the_proxy_as_its_endpoint(deployment, monkeypatch, tmp_path):
    line = f"secret issue {deployment.secret_file} agent-7 --tenant=shop --out={tmp_path}"
    for name, value in deployment.root_environment().items():
        monkeypatch.setenv(name, value)
    result = ctl(deployment.proxy, line)
    assert result.status == 0, result
    variables = dict(word.split("=", 1) for word in shlex.split(Path(tmp_path, "env").read_text()) if "=" in word)
    assert variables["ETCDCTL_ENDPOINTS"] == deployment.proxy.address
    with Client.from_env(variables, timeout=DEADLINE_S) as db:
        db.put("issued", "yes")
    assert deployment.client("app", tenant="shop", timeout=DEADLINE_S).get("issued")

    monkeypatch.delenv("ETCDCTL_ENDPOINTS")
    result = ctl(deployment.proxy, line)
    assert result.status == 1 and "set ETCDCTL_ENDPOINTS to the members" in result.errors
