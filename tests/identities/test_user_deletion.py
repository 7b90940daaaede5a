"""`user delete` and `cluster apply --prune` beside a pattern, with real certificates."""

import subprocess

import pytest

from kvorum import EtcdError
from tests.clients.etcdctl import environment
from tests.identities.site import Site
from tests.kvorum.ctl.side_by_side import KVORUMCTL
from tests.v2 import FLAGS, V2
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("site")) as site:
        site.start_cluster(flags=FLAGS)
        site.ctl("keyspace create shop")
        site.add_agents()
        site.add_agents("--keyspace=shop")
        site.proxy = site.start_proxy()
        yield site


def deletion(site, command, name, scope=""):
    """Returns the line that deletes this user, and the flag that revokes its name."""
    if command == "user delete":
        return f"{scope} user delete {name}", "--revoke-name"
    (site.directory / "file").write_text('users: {"agent-*": {pattern: true}}')
    return f"{scope} cluster apply --prune -f {site.directory}/file", "--revoke-names"


@pytest.mark.rotating
@pytest.mark.parametrize("scope", ["", "--keyspace=shop"])
@pytest.mark.parametrize("command", ["user delete", "cluster apply"])
def test_deletion_stops_until_the_name_is_revoked_or_the_pattern_allowed(site, command, scope):
    for choice in ("revoke", "allow", "revoked"):
        name = f"agent-{command[0]}{len(scope)}-{choice}"
        site.ctl(f"{scope} user add {name} --no-password")
        line, revoke = deletion(site, command, name, scope)
        status, _, errors = site.run(line)
        assert status and "MORE access" in errors and revoke in errors and "--allow-pattern" in errors
        assert name in site.ctl(f"{scope} user list")
        if choice == "revoked":
            site.ctl(f"{scope} certificate revoke --name={name}")
        flag = {"revoke": revoke, "allow": "--allow-pattern", "revoked": ""}[choice]
        site.ctl(f"{line} {flag}")
        assert name not in site.ctl(f"{scope} user list")
        revoked = {(one["name"], one["keyspace"]) for one in site.json("certificate list")["revoked_certificates"]}
        assert ((name, scope.removeprefix("--keyspace=")) in revoked) == (choice != "allow")
        if not scope:
            client = site.client(site.members[0], site.issue(name))
            if choice == "allow":
                client.get("/config/k")
            else:
                with pytest.raises(EtcdError, match=r"revoked|denied"):
                    client.get("/config/k")


@pytest.mark.parametrize("command", ["user delete", "cluster apply"])
def test_tenant_at_a_proxy_is_stopped_and_cannot_revoke(site, command):
    tenant = {"server": site.proxy, "tls": site.issue("root", "--tenant shop", "shop-root")}
    site.ctl("--keyspace=shop user add agent-7 --no-password")
    line, revoke = deletion(site, command, "agent-7")
    for flags in ("", revoke):
        status, _, errors = site.run(f"{line} {flags}", **tenant)
        assert status and "keep it and revoke its roles" in errors
    site.ctl(f"{line} --allow-pattern", **tenant)


def test_user_that_gains_nothing_is_deleted_and_a_longer_pattern_is_not(site):
    for line in ("user add agent-1 --no-password", "user grant-role agent-1 agent", "user add agent-eu-* --pattern"):
        site.ctl(line)
    assert site.ctl("user delete agent-1") == "User agent-1 deleted\n"
    assert "keep it and revoke its roles" in site.run("user delete agent-eu-*").errors
    assert site.run("user delete agent-eu-* --revoke-name").status == 128
    site.ctl("user delete agent-eu-* --allow-pattern")


def test_v2_user_is_not_removed_if_guests_have_more_access(site):
    address, tls = site.members[0].address, site.tls("root")
    with V2(address, tls) as root:
        for path, body in (
            ("users/root", {"user": "root", "password": "p"}),
            ("roles/guest", {"role": "guest", "permissions": {"kv": {"read": ["/app/config/*"]}}}),
            ("roles/app", {"role": "app", "permissions": {"kv": {"read": ["/app/*"]}}}),
            ("users/app", {"user": "app", "password": "p", "roles": ["app"]}),
            ("users/barred", {"user": "barred", "password": "p"}),
            ("enable", None),
        ):
            assert root.call("PUT", f"auth/{path}", json=body).status < 300
    flags = f"--endpoints https://{address} --ca-file {tls.ca} --cert-file {tls.certificate} --key-file {tls.key}"
    assert "MORE access" in run_v2(f"{flags} user remove barred").stderr
    assert "does not exist" in run_v2(f"{flags} user remove nobody").stderr
    assert run_v2(f"{flags} user remove barred --allow-guest").stdout == "User barred removed\n"
    assert run_v2(f"{flags} user remove app").stdout == "User app removed\n"


def run_v2(line):
    command = [*KVORUMCTL, *line.split()]
    variables = environment() | {"ETCDCTL_API": "2"}
    return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
