"""The life of a deployment under real systemd, from the archive and under load: `make test-systemd`.

MACHINES has the IPv4 addresses of six disposable machines: three members, two proxies and a client. They need cgroup
v2, curl and openssl, and for the adoption a Python with a package index. RUN_ON gets an address and a shell command,
which it runs there as root with its standard input, as `ssh -l root` does. POWER_OFF and POWER_ON get an address.

ARGS='-k NAME' selects steps. After a failure, the machines stay as they are.
"""

import contextlib
import os
from pathlib import Path

import pytest

from tests.systemd.deployment import BACKUP, UNITS, Deployment, version_of
from tests.systemd.load import Load
from tests.systemd.machines import bare_machines, eventually
from tests.upgrade.releases import OLDEST_ROLLING, WITH_REVOKED_NAMES

pytestmark = [pytest.mark.live, pytest.mark.slow]

ARCHIVE = Path(os.environ["KVORUM_TEST_ARCHIVE"])
VERSION = version_of(ARCHIVE)
NEXT_VERSION = f"{VERSION.rpartition('.')[0]}.{int(VERSION.rpartition('.')[2]) + 1}"
PYTHON = f"kvorum-{VERSION}/python/bin/python3 -I"


@pytest.fixture(scope="class")
def unpacked(request):
    with bare_machines(lambda: request.session.testsfailed) as machines:
        site = Deployment(machines)
        site.unpack(ARCHIVE, VERSION)
        yield site


@pytest.fixture(scope="class")
def site(unpacked):
    unpacked.deploy(VERSION)
    return unpacked


@pytest.fixture(scope="class")
def next_release(site):
    site.unpack(ARCHIVE, NEXT_VERSION)


@pytest.fixture(scope="class")
def load(site):
    with Load(site.client, site.first, PYTHON) as load:
        load.start()
        yield load


@contextlib.contextmanager
def step(site, load, *, keeps_leases=False):
    with load.checked(keeps_leases=keeps_leases):
        yield
        site.assert_healthy()
        site.assert_release()


class TestArchive:
    def test_deployment_takes_at_most_20_commands(self, site):
        assert len(site.commands) <= 20
        site.assert_healthy()
        site.assert_release()
        assert "Authentication Status: true" in site.first.run("kvorumctl auth status")

    def test_identical_second_run_restarts_nothing(self, site):
        before = site.invocations()
        for machine, role in site.flags:
            site.install(machine, role)
        site.upgrade(site.version)
        assert site.invocations() == before

    def test_upgrade_of_all_members_at_once_and_then_the_rest_costs_no_lease(self, site, next_release, load):
        with step(site, load, keeps_leases=True):
            site.upgrade(NEXT_VERSION)
        for proxy in site.proxies:
            assert "draining connections" in proxy.run("journalctl --since=@$(cat started) --unit=kvorum-proxy")
        assert "resumed the connections" in site.client.run("journalctl --since=@$(cat started) --unit=kvorum-gateway")

    def test_going_back_costs_no_lease(self, site, next_release, load):
        with step(site, load, keeps_leases=True):
            if site.version != NEXT_VERSION:
                site.upgrade(NEXT_VERSION)
            site.upgrade(VERSION, f"/opt/kvorum-releases/{VERSION}-*/bin/kvorum")

    def test_member_and_backup_return_after_a_reboot(self, site, load):
        ids, invocation = site.member_ids(), site.first.show("kvorum", "InvocationID")
        with step(site, load):
            site.first.power("POWER_OFF")
            site.first.power("POWER_ON")
            eventually(lambda: site.first.run("systemctl is-active kvorum"), 300)
        assert site.member_ids() == ids and site.first.show("kvorum", "InvocationID") != invocation

    def test_member_with_a_dead_disk_is_replaced_by_its_first_command(self, site, load):
        ids, member = site.member_ids(), site.members[2]
        with step(site, load):
            member.run("systemctl kill --signal=KILL kvorum || true; systemctl stop kvorum")
            member.wipe()
            site.install(member, "member")
        assert {name for name, _ in site.member_ids().items() - ids.items()} == {member.address}

    def test_uninstalled_roles_return_with_their_kept_data(self, site, load):
        ids = site.member_ids()
        with step(site, load):
            for machine, role, kept in (
                (site.members[1], "member", "/var/lib/kvorum/member /etc/kvorum/member.yaml /etc/kvorum/cluster.pem"),
                (site.first, "backup", f"{BACKUP}/* /etc/kvorum/backup.env"),
                (site.proxies[0], "proxy", "/etc/kvorum/proxy.env"),
                (site.client, "gateway", "/etc/kvorum/gateway.env"),
            ):
                site.type(machine, f"kvorum uninstall {role}")
                assert [machine.show(UNITS[role], name) for name in ("LoadState", "MainPID")] == ["not-found", "0"]
                machine.run(f"ls -d {kept}")
                site.install(machine, role)
        assert site.member_ids() == ids

    def test_proxy_and_gateway_beside_a_member_cannot_read_the_cluster_secret(self, site):
        member = site.members[1]
        site.issue_proxy("beside", member)
        site.install(member, "proxy", f"--address {member} --join {site.join} --credentials beside/")
        site.install(member, "gateway", f"--endpoints {member}:23790")
        for role in ("member", "proxy", "gateway"):
            user = f"$(stat --format=%U /proc/{member.show(UNITS[role], 'MainPID')})"
            error = member.run(f"LC_ALL=C runuser -u {user} -- cat /etc/kvorum/cluster.pem 2>&1 > /dev/null || true")
            assert error == ("" if role == "member" else "cat: /etc/kvorum/cluster.pem: Permission denied")
        site.type(member, "kvorum uninstall gateway; kvorum uninstall proxy")
        site.assert_healthy()

    def test_backup_is_current_and_verifies(self, site):
        site.assert_backup_is_current()


def edit_as_operator(site):
    for machine, role in site.flags:
        machine.run(f"""cd /etc/systemd/system; mkdir {UNITS[role]}.service.d
            printf '[Service]\\nEnvironment=SITE=east\\n' > {UNITS[role]}.service.d/site.conf
            systemctl daemon-reload""")
    for member in site.members:
        member.run("echo 'max-txn-ops: 256 # for the importer' >> /etc/kvorum/member.yaml")
    for proxy in site.proxies:
        proxy.run("sed -i '/^FLAGS=/s/$/ --max-connection-age=9h/' /etc/kvorum/proxy.env")


def assert_edits_apply(site):
    for machine, role in site.flags:
        machine.run(f"grep -qzx SITE=east /proc/{machine.show(UNITS[role], 'MainPID')}/environ")
    for member in site.members:
        assert "max-txn-ops: 256 # for the importer" in member.run("cat /etc/kvorum/member.yaml")
    for proxy in site.proxies:
        assert "--max-connection-age=9h" in proxy.run(f"cat /proc/{proxy.show('kvorum-proxy', 'MainPID')}/cmdline")


class TestAdoption:
    def test_manual_installation_keeps_its_data_edits_and_timer(self, unpacked):
        site = unpacked
        site.deploy_by_hand(OLDEST_ROLLING)
        edit_as_operator(site)
        site.assert_healthy()
        site.assert_timer_saves_a_snapshot()
        ids = site.member_ids()
        with Load(site.client, site.first, PYTHON) as load:
            load.start()
            with step(site, load):
                site.upgrade(VERSION)
                for machine in site.machines:  # nothing may depend on the old environment any more
                    machine.run("mv /opt/kvorum old-environment")
        assert site.member_ids() == ids
        assert_edits_apply(site)
        for machine, role in site.flags:
            assert machine.show(UNITS[role], "User") == (UNITS[role] if role in ("proxy", "gateway") else "kvorum")
        for proxy in site.proxies:
            assert "--drain-period=auto" in proxy.run(f"cat /proc/{proxy.show('kvorum-proxy', 'MainPID')}/cmdline")
        site.assert_timer_saves_a_snapshot()
        site.assert_backup_is_current()
        before = site.invocations()
        site.upgrade(VERSION)
        assert site.invocations() == before


class TestOldRelease:
    def test_rolling_upgrade_stops_no_member_and_a_joint_restart_keeps_the_cluster(self, unpacked):
        site = unpacked
        site.deploy_by_hand(WITH_REVOKED_NAMES)
        site.assert_healthy()
        ids = site.member_ids()
        before = site.invocations()
        with pytest.raises(AssertionError, match=r"rolling upgrades begin at 0\.31\.0"):
            site.upgrade(VERSION)
        assert site.invocations() == before
        for member in site.members:
            member.run("systemctl stop kvorum")
        site.upgrade(VERSION)
        site.assert_healthy()
        site.assert_release()
        assert site.member_ids() == ids
