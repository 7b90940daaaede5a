"""The cluster's settings and restores under real systemd, with a tenant that watches. See test_installer.py."""

import json
import os
from pathlib import Path

import pytest

from tests.systemd.deployment import BACKUP, Deployment, version_of
from tests.systemd.machines import HOME, at_once, bare_machines, eventually

pytestmark = [pytest.mark.live, pytest.mark.slow]

ARCHIVE = Path(os.environ["KVORUM_TEST_ARCHIVE"])
FROM_BACKUP = f"--from={BACKUP} --encryption-key-file=backup.keys"


@pytest.fixture(scope="module")
def site(request):
    with bare_machines(lambda: request.session.testsfailed) as machines:
        site = Deployment(machines)
        site.unpack(ARCHIVE, version_of(ARCHIVE))
        site.deploy(version_of(ARCHIVE))
        site.type(site.first, "kvorumctl cluster update --quota=8GiB")
        yield site
        if not request.session.testsfailed:
            at_once(lambda member: member.run("systemctl stop kvorum; umount /var/lib/kvorum || true"), site.members)


def assert_every_member_has_the_settings(site):
    for member in site.members:
        metrics = member.run(f"curl --silent --fail http://{member}:2381/metrics | grep ^kvorum_member_setting")
        assert 'name="quota-backend-bytes",source="cluster",value="8GiB"' in metrics, metrics
        assert 'name="auto-compaction-retention",source="cluster",value="8h"' in metrics, metrics


def tenant(site, command):
    return site.client.run(f". shop/env; kvorumctl {command}")


def put(site, value):
    return json.loads(tenant(site, f"put k {value} -w json"))["header"]["revision"]


def replace_all_disks(site):
    """Gives each member a new volume as its data directory, and installs it as on the first day."""
    at_once(lambda member: member.run("systemctl stop kvorum"), site.members)
    for member in site.members:
        member.run("""umount /var/lib/kvorum 2> /dev/null || true; rm -r /var/lib/kvorum /etc/kvorum/member.yaml
            mkdir /var/lib/kvorum; mount -t tmpfs volume /var/lib/kvorum; mkdir /var/lib/kvorum/lost+found""")
        site.install(member, "member")


def test_replaced_member_gets_the_settings_from_the_plain_command(site):
    member = site.members[2]
    member.wipe()
    site.install(member, "member")
    eventually(site.member_ids)
    assert_every_member_has_the_settings(site)
    assert "auto-compaction-retention" not in member.run("cat /etc/kvorum/member.yaml")


def test_status_names_a_flag_and_the_command_that_removes_it(site):
    member = site.members[1]
    site.install(member, "member", "--quota-backend-bytes=1GiB")
    status = site.first.run("! kvorumctl cluster status")
    assert f"On {member}, run `kvorum install member --quota-backend-bytes=`" in status, status
    site.type(member, "kvorum install member --quota-backend-bytes=")
    eventually(lambda: site.first.run("kvorumctl cluster status"))


def test_second_backup_waits_and_takes_over(site):
    """The machines share no storage, so the second instance runs beside the first."""
    flags = f"--to={BACKUP} --encryption-key-file=/etc/kvorum/backup.keys --instance=second"
    site.first.run(f"""systemd-run --collect --unit=kvorum-test-backup --uid=kvorum \\
        --property=EnvironmentFile=/etc/kvorum/backup.env /usr/local/bin/kvorumctl backup follow {flags}""")
    invocation = site.first.show("kvorum-backup", "InvocationID")
    site.assert_backup_is_current()
    assert site.first.show("kvorum-backup", "InvocationID") == invocation
    site.first.run("systemctl stop kvorum-backup")
    site.assert_backup_is_current()
    site.first.run("systemctl stop kvorum-test-backup; systemctl start kvorum-backup")
    site.assert_backup_is_current()


@pytest.mark.parametrize("source", [FROM_BACKUP, "--from=saved.db"])
def test_one_command_restores_the_cluster_on_new_volumes(site, source):
    """The second source is older than the first restore, and its revisions must still be higher."""
    if not site.first.run("ls saved.db 2> /dev/null || true"):
        put(site, "saved")
        site.first.run(f"kvorumctl --endpoints=https://{site.first}:2379 snapshot save saved.db")
    last = put(site, "backed-up")
    eventually(lambda: site.first.run(f"kvorumctl --keyspace=shop backup export {FROM_BACKUP} --to-revision={last} x"))
    watch = f". {HOME}/shop/env; /usr/local/bin/kvorumctl watch k --rev={last} > {HOME}/events 2>&1"
    site.client.run(f"systemd-run --collect --unit=kvorum-test-watcher bash -c '{watch}'")
    eventually(lambda: site.client.run("grep backed-up events"))

    replace_all_disks(site)
    site.type(site.first, f"kvorumctl cluster init {source} --yes")
    site.member_ids()
    assert_every_member_has_the_settings(site)
    assert "Authentication Status: true" in site.first.run("kvorumctl auth status")
    value = eventually(lambda: tenant(site, "get k --print-value-only"))
    assert value == ("backed-up" if source == FROM_BACKUP else "saved")
    assert last < put(site, "restored") < 2**53
    # The watcher learns that it must list again, instead of missing events silently.
    eventually(lambda: site.client.run("cat events; grep -q compacted events"), 30)
    site.client.run("systemctl stop kvorum-test-watcher || true")
    if source == FROM_BACKUP:
        site.assert_backup_is_current()
        eventually(lambda: site.first.run("kvorumctl cluster status"))
