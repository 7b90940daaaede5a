"""kvorumctl names the cause and the remedy when an identity cannot work, and keeps etcd's error texts."""

import pytest

from kvorum.ctl.wrong_server import KEYSPACE_NEEDS_USER, MOVED_FILES, OPERATOR_AT_PROXY, ROOT_AT_PROXY, TENANT_AT_MEMBER
from tests.commands import kvorumctl_command, run
from tests.identities.site import Site
from tests.kvorum.ctl.in_process import ctl
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

DENIED = "Error: etcdserver: permission denied\n"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("site")) as site:
        site.start_cluster()
        for line in ("keyspace create shop", "user add admin:pw", "user grant-role admin root", "user add alice:pw"):
            site.ctl(line)
        site.proxy = site.start_proxy()
        yield site


@pytest.fixture(autouse=True)
def long_probe(monkeypatch):
    """kvorumctl omits a hint if the server is slow to confirm it."""
    monkeypatch.setattr("kvorum.ctl.wrong_server.PROBE_TIMEOUT_S", DEADLINE_S)


def test_root_at_a_proxy_is_sent_to_a_member(site):
    for name in ("root", "admin"):
        assert site.run("put k v", site.proxy, site.issue(name)).errors == f"{DENIED}{ROOT_AT_PROXY}\n"
    for line in ("user list", "watch k", f"snapshot save {site.directory}/all.db"):
        assert ROOT_AT_PROXY in site.run(line, site.proxy).errors
    for line in ("keyspace list", "certificate list", "--keyspace=shop get k"):
        assert OPERATOR_AT_PROXY in site.run(line, site.proxy).errors
    site.ctl("put k v --user=admin:pw", site.proxy)


def test_other_denials_get_no_hint(site):
    assert site.run("put k v", site.proxy, site.issue("alice")).errors == DENIED
    assert site.run("put k v --user=alice:pw", site.proxy).errors == DENIED


@pytest.mark.parametrize("line", ["get k --command-timeout=3s", "endpoint health", "endpoint status"])
def test_tenant_at_a_member_is_sent_to_a_proxy(site, line):
    result = site.run(line, tls=site.issue("app", "--tenant shop"))
    assert result.status == 1 and TENANT_AT_MEMBER in result.errors


@pytest.mark.parametrize("name", ["root", "alice", "admin"])
def test_password_change_through_a_proxy_fails_only_for_a_user_without_a_password(site, name):
    result = ctl(*site.arguments(f"user passwd {name} --interactive=false --user=admin:pw", site.proxy), lambda: "pw")
    assert result[:2] == ((1, "") if name == "root" else (0, "Password updated\n"))
    assert ("has no password" in result.errors) == (name == "root")


def test_operator_in_a_keyspace_with_authentication_is_sent_to_its_users(site):
    for line in ("keyspace create bank", "--keyspace=bank user add root --no-password", "--keyspace=bank auth enable"):
        site.ctl(line)
    assert KEYSPACE_NEEDS_USER in site.run("--keyspace=bank user list").errors


def test_moved_directory_is_explained(site, monkeypatch, tmp_path):
    monkeypatch.setenv("ETCDCTL_CACERT", str(tmp_path / "ca.pem"))
    assert MOVED_FILES in run(kvorumctl_command(site.proxy, "get k"), status=128).stderr
