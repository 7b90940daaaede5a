"""docs/operations/rotation.md under real systemd, with a tenant that writes and watches. See test_installer.py."""

import os
from pathlib import Path

import pytest

from tests.systemd.deployment import Deployment, version_of
from tests.systemd.machines import HOME, bare_machines, eventually

pytestmark = [pytest.mark.live, pytest.mark.slow]

ARCHIVE = Path(os.environ["KVORUM_TEST_ARCHIVE"])


@pytest.fixture(scope="module")
def site(request):
    with bare_machines(lambda: request.session.testsfailed) as machines:
        site = Deployment(machines)
        site.unpack(ARCHIVE, version_of(ARCHIVE))
        site.deploy(version_of(ARCHIVE))
        site.assert_healthy()
        yield site


class Tenant:
    """Its watcher runs as a service on the client's machine, and resumes after the last event that it has printed."""

    def __init__(self, machine):
        self._machine = machine
        self._values = []
        self._revision = 1

    def restart_watcher(self):
        watch = f". {HOME}/shop/env; exec /usr/local/bin/kvorumctl watch k --rev={self._revision + 1} >> {HOME}/events"
        self._machine.run(f"""systemctl stop kvorum-test-watcher || true
            systemd-run --collect --unit=kvorum-test-watcher bash -c '{watch}'""")

    def write_and_await_the_event(self):
        self._revision += 1
        self._values.append(f"value{self._revision}")
        self._machine.run(f". shop/env; kvorumctl put k {self._values[-1]}")
        eventually(self._assert_events)

    def _assert_events(self):
        assert self._machine.run("grep ^value events").split() == self._values


def give_members_the_secret(site):
    for member in site.members[1:]:
        site.copy("cluster.pem", member)
    for member in site.members:
        site.install(member, "member", "--cluster-secret cluster.pem")


def renew_and_distribute(site, options=""):
    site.type(site.first, f"kvorumctl secret renew cluster.pem . {options}")
    for index, proxy in enumerate(site.proxies):
        site.copy(f"proxy{index}", proxy)
        site.install(proxy, "proxy", f"--credentials proxy{index}/")
    site.copy("shop", site.client)


def rotate(site):
    eventually(lambda: site.type(site.first, "kvorumctl secret rotate cluster.pem"))


def assert_rotation_waits_for(site, subject):
    def check():
        lines = site.first.run("! kvorumctl secret rotate cluster.pem 2>&1").splitlines()
        left = [line for line in lines if line.startswith("  ")]
        assert left and all(subject in line for line in left), lines

    eventually(check)


def assert_all_is_well(site):
    eventually(lambda: site.first.run("kvorumctl cluster status | grep 'All is well'"))


def test_timer_renews_the_certificates_of_root_and_the_backup(site):
    before, member = site.invocations(), site.first
    member.run("""kvorumctl secret issue cluster.pem root --validity=100d --out due
        for directory in root backup; do cp due/root.key due/root.pem /etc/kvorum/$directory/; done; rm -r due""")
    assert "the first expires in 100 days" in member.run("kvorumctl cluster status")
    member.run("""systemctl is-enabled kvorum-renew.timer; cd /etc/systemd/system; mkdir kvorum-renew.timer.d
        printf '[Timer]\\nOnActiveSec=1s\\nAccuracySec=1s\\nRandomizedDelaySec=0\\n' > kvorum-renew.timer.d/now.conf
        systemctl daemon-reload; systemctl restart kvorum-renew.timer""")
    for directory in ("root", "backup"):
        check = f"openssl x509 -checkend {300 * 86400} -in /etc/kvorum/{directory}/root.pem"
        eventually(lambda check=check: member.run(check))
    member.run("runuser -u kvorum -- test -r /etc/kvorum/backup/root.key")
    site.assert_backup_is_current()
    assert site.invocations() == before


def test_rotation_waits_for_each_step_and_restarts_no_server(site):
    before, tenant = site.invocations(), Tenant(site.client)
    tenant.restart_watcher()
    for stage in (1, 2, 3):
        tenant.write_and_await_the_event()
        rotate(site)
        give_members_the_secret(site)
        if stage < 3:
            assert f"stage {stage} of 3" in site.first.run("kvorumctl cluster status")
        if stage == 1:
            assert_rotation_waits_for(site, "the proxy ")
        tenant.write_and_await_the_event()
        renew_and_distribute(site)
        if stage == 2:
            assert_rotation_waits_for(site, "shop-app at")
        tenant.write_and_await_the_event()
        tenant.restart_watcher()
    assert_all_is_well(site)
    site.assert_backup_is_current()
    assert site.invocations() == before
    site.client.run("systemctl stop kvorum-test-watcher")


def test_proxies_that_have_missed_a_whole_rotation_are_reported_and_accept_new_files(site):
    for _ in range(3):
        site.type(site.first, "kvorumctl secret rotate --force cluster.pem")
        give_members_the_secret(site)
    eventually(lambda: site.first.run("kvorumctl cluster status | grep 'proxy0 .* no longer trusts'"))
    renew_and_distribute(site, "--dropped-ca")
    assert_all_is_well(site)
    site.client.run(". shop/env; kvorumctl put k v")
