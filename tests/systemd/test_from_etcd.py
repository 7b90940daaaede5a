"""docs/operations/migration.md on etcd's own machines, under real systemd. See test_installer.py.

KVORUM_REFERENCE may name a directory with another etcd and etcdctl than those of the test environment.
"""

import json
import os
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from loadtest.cutover.check import select
from loadtest.harness.launcher import etcd_tool
from tests.systemd.deployment import BACKUP, CREATE_KEYS, Deployment, version_of
from tests.systemd.etcd_site import APP, ISSUE, SSL, EtcdSite, HardenedSite
from tests.systemd.machines import at_once, bare_machines, eventually

pytestmark = [pytest.mark.live, pytest.mark.slow]

ARCHIVE = Path(os.environ["KVORUM_TEST_ARCHIVE"])
RELEASE = f"kvorum-{version_of(ARCHIVE)}"
INSTALL = f"{RELEASE}/bin/kvorum install"
FROM_ETCD = f"{INSTALL} member --from-etcd --cert={SSL}/admin.pem --key={SSL}/admin-key.pem"
ABORT = f"{INSTALL} member --from-etcd --abort"
CTL = ". /etc/kvorum/root/env; kvorumctl"
DIGEST = "find /var/lib/etcd -type f -printf '%p %u %m %s %T@\\n' | sort"


@pytest.fixture(scope="class")
def site(request):
    with bare_machines(lambda: request.session.testsfailed) as machines:
        deployment = Deployment(machines)
        deployment.machines = machines[:4]
        deployment.unpack(ARCHIVE, version_of(ARCHIVE))
        site = getattr(request.cls, "SITE", EtcdSite)(machines[:3], machines[3])
        site.deploy()
        yield site
        if not request.session.testsfailed:
            site.remove()


def succeeds(machine, command):
    started_at = time.monotonic()
    output = machine.run(f"exec 2>&1; {command}")
    print(f"{machine}# {command}  ({time.monotonic() - started_at:.0f} s)\n{output}")
    return output


def fails(machine, command):
    return succeeds(machine, f"if ({command}); then exit 1; fi")


def assert_fenced(member):
    member.run("systemctl restart --no-block etcd; systemctl restart consumer")  # etcd's job waits for the member.
    assert (member.show("etcd", "MainPID"), member.show("consumer", "ActiveState")) == ("0", "active")


class TestReplacement:
    def test_dry_run_reports_obstacles_and_changes_nothing(self, site):
        site.fill(f"{RELEASE}/python/bin/python3 -I", 100)
        site.start_clients(site.urls(2379))
        first = site.members[0]
        site.client.run(f"{ISSUE}; issue weak {site.hosts} dataEncipherment,")
        site.client.copy("weak*.pem", first)
        learner = site.etcdctl(f"member add extra --learner --peer-urls=https://{site.client}:2380").split()[1]
        output = fails(first, f"{INSTALL} member --from-etcd --cert=weak.pem --key=weak-key.pem --dry-run")
        assert "digitalSignature" in output and "has never started" in output
        site.etcdctl(f"member remove {learner}")
        assert "may run in a container" in fails(first, f"{FROM_ETCD} --etcd-unit=consumer --dry-run")
        for member in site.members:
            assert "stop etcd.service" in succeeds(member, f"{FROM_ETCD} --dry-run")
            member.run("test ! -e /etc/kvorum; systemctl is-active etcd")

    def test_omitted_machine_and_plain_init_are_rejected_and_the_abort_restarts_etcd(self, site):
        first, second, third = site.members
        at_once(lambda member: succeeds(member, FROM_ETCD), (first, second))
        assert "every listed member must respond" in fails(first, f"{CTL} cluster init --from-etcd --wait=1s")
        succeeds(third, FROM_ETCD)
        root = f"--cert={SSL}/root.pem --key={SSL}/root-key.pem"
        assert "cluster init --from-etcd" in fails(first, f"{CTL} {root} cluster init")
        third.power("POWER_OFF")
        third.power("POWER_ON")
        assert_fenced(third)
        first.run(f"""{CTL} cluster init --from-etcd > /dev/null 2>&1 &
            timeout 60 sh -c 'until [ -e /var/lib/kvorum/etcd/agreed ]; do sleep 0.05; done'; kill $!""")
        for member in site.members:
            succeeds(member, ABORT)
        site.check_clients()
        for member in site.members:
            eventually(lambda member=member: member.run("systemctl is-active etcd; test ! -e /etc/kvorum/member.yaml"))

    def test_most_recent_member_is_converted_and_clients_change_nothing(self, site):
        stale, *others = site.members
        consumers = [member.show("consumer", "InvocationID") for member in site.members]
        lease = site.etcdctl("lease grant 600").split()[1]
        site.etcdctl(f"put leased x --lease={lease}")
        succeeds(stale, FROM_ETCD)
        site.check_clients()
        at_once(lambda member: succeeds(member, FROM_ETCD), others)
        digests = [member.run(DIGEST) for member in site.members]
        assert "from etcd0" not in succeeds(stale, f"{CTL} cluster init --from-etcd")
        print(f"Writes paused for {site.check_clients():.1f} s")
        assert [member.run(DIGEST) for member in site.members] == digests
        assert [member.show("consumer", "InvocationID") for member in site.members] == consumers
        wrapped = site.members[1]
        assert (wrapped.show("kvorum", "Nice"), wrapped.show("kvorum", "IOSchedulingPriority")) == ("1", "3")
        assert "leased" in site.etcdctl(f"lease timetolive --keys {lease}")
        assert '"count":100000' in site.etcdctl("get --prefix bulk/ --limit=1 --keys-only -w json --command-timeout=1m")
        for member in site.members:
            metrics = member.run(f"curl --silent --fail http://{member}:2381/metrics")
            quota = next(line for line in metrics.splitlines() if line.startswith("etcd_server_quota_backend_bytes"))
            assert float(quota.split()[1]) == 3 << 30
            assert not member.run("grep 'enable-auth\\|retention' /etc/kvorum/member.yaml || true")
        curl = f"curl --silent --fail {APP.replace('=', ' ')} https://{stale}:2379"
        assert "kvs" in site.client.run(curl + """/v3/kv/range --data '{"key": "bGVhc2Vk"}'""")

    def test_commands_are_repeatable_and_etcd_stays_fenced(self, site):
        first, second, _ = site.members
        succeeds(first, f"{CTL} cluster init --from-etcd; kvorumctl cluster status")
        assert "Nothing had to change" in succeeds(first, FROM_ETCD)
        assert "must not start again" in fails(first, ABORT)
        assert_fenced(first)
        second.run("systemctl stop kvorum; rm -r /var/lib/kvorum")
        assert "must not start again" in fails(second, ABORT)
        assert "copy etcd's data" not in succeeds(second, FROM_ETCD)
        eventually(lambda: first.run(f"{CTL} cluster status"))
        site.check_clients()

    def test_restart_lock_snapshots_and_renewals_use_etcds_files(self, site):
        first = site.members[0]
        assert "restart lock" in succeeds(first, "kvorum install member --max-txn-ops=200")
        assert first.run("systemctl start kvorum-snapshot; ls /var/lib/kvorum-snapshots")
        serial = site.client.run(f"{ISSUE}; issue member {site.hosts}; openssl x509 -in member.pem -noout -serial")
        site.client.copy("member*.pem", first)
        first.run(f"for f in member*.pem; do install -m 600 $f {SSL}/new; mv {SSL}/new {SSL}/$f; done")
        served = f"openssl s_client -connect {first}:2379 < /dev/null 2> /dev/null | openssl x509 -noout -serial"
        eventually(lambda: site.client.run(f"{served} | grep -x {serial}"), 30)
        site.check_clients()


class TestOneCaWithAuthentication:
    """An operator's trial, with nothing but etcd's own certificates: replace, lose a disk, restore, and go back."""

    SITE = HardenedSite
    DIRECTORIES = (
        ("/var/lib/etcd/kvorum",),
        ("/srv/etcd-data/kvorum", "/srv/etcd-wal/kvorum-wal"),
        ("/var/lib/kvorum",),
    )

    def test_dry_run_reports_what_cannot_be_kept(self, site):
        first, _, third = site.members
        site.fill(f"{RELEASE}/python/bin/python3 -I", 5)
        site.client.copy("stranger*.pem", first)
        stranger = f"{INSTALL} member --from-etcd --cert=stranger.pem --key=stranger-key.pem --dry-run"
        assert "names none of its users" in fails(first, stranger)
        hook = "/etc/systemd/system/etcd.service.d/hook.conf"
        first.run(f"cat > {hook}; systemctl daemon-reload", b"[Service]\nExecStartPost=/bin/true\n")
        assert "--drop-directives=ExecStartPost" in fails(first, f"{FROM_ETCD} --dry-run")
        succeeds(first, f"{FROM_ETCD} --dry-run --drop-directives=ExecStartPost")
        first.run(f"rm {hook}; systemctl daemon-reload")
        assert "because etcd ignores it" in succeeds(third, f"{FROM_ETCD} --dry-run")

    def test_abort_restarts_an_etcd_whose_directory_had_the_members(self, site):
        first = site.members[0]
        succeeds(first, FROM_ETCD)
        succeeds(first, ABORT)
        eventually(lambda: site.etcdctl("put state aborted", f"https://{first}:2379"))
        first.run("test ! -e /etc/systemd/system/kvorum.service.d/00-etcd.conf")

    def test_members_keep_etcds_disks_filter_priorities_and_order(self, site):
        first = site.members[0]
        site.start_clients(site.urls(2379))
        site.start_journal()
        at_once(lambda member: succeeds(member, FROM_ETCD), site.members)
        succeeds(first, f"{CTL} cluster init --from-etcd")
        print(f"Writes paused for {site.check_clients():.1f} s")
        site.await_writes(5)
        for member, directories in zip(site.members, self.DIRECTORIES, strict=True):
            member.run(f"test -e {directories[0]}/member/identity; find {directories[-1]} -name '*.wal' | grep .")
            for name in ("IPAddressDeny", "IPAddressAllow", "Nice", "IOSchedulingClass", "OOMScoreAdjust"):
                assert sorted(member.show("kvorum", name).split()) == sorted(member.show("etcd", name).split()) != []
            assert member.run(f"cat /proc/{member.show('kvorum', 'MainPID')}/oom_score_adj") == "100"
            assert "kvorum.service" in member.show("consumer", "After").split()
            assert member.run("stat -L -c '%U %a' /var/lib/etcd") == "etcd 700"
            assert member.show("etcd", "ActiveState") == "inactive"
        assert "Nothing had to change" in succeeds(first, FROM_ETCD)
        assert "keyspace import" in fails(first, f"{FROM_ETCD} --etcd-unit=etcd-events")
        assert "`member remove` and `member add`" in succeeds(first, f"{CTL} cluster status")

    def test_dead_disk_costs_no_write_after_its_detection_and_two_commands_repair_it(self, site):
        victim, other, _ = site.members
        victim.run("""systemctl kill --signal=KILL kvorum; systemctl stop kvorum
            umount /var/lib/etcd; systemctl start --no-block kvorum""")
        eventually(lambda: victim.run("systemctl show --property=StatusText kvorum | grep 'is not mounted'"))
        victim.run("test ! -e /var/lib/etcd/kvorum; mount -t tmpfs -o mode=755 new /var/lib/etcd")
        eventually(lambda: victim.run("systemctl show --property=StatusText kvorum | grep 'member add'"))
        detected = site.await_writes(30)  # The calls that were in flight have ended by then.
        for number in range(40):
            site.etcdctl(f"put during/{number} x --command-timeout=30s --dial-timeout=30s")
        status = fails(other, f"{CTL} cluster status")
        commands = dict.fromkeys(re.findall(r"kvorumctl (member (?:remove|add) [^`\n]+)", status))
        assert len(commands) == 2, status
        for command in commands:
            succeeds(other, f"{CTL} {command}")
        eventually(lambda: victim.run(f"systemctl is-active kvorum; {CTL} cluster status"))
        site.await_writes(30)
        journal = site.journal()[detected:]
        print(f"{len(select(journal, 'acknowledged'))} writes were acknowledged after the detection")
        assert not [record for record in journal if record["kind"] in ("failed", "watch failed", "lock lost")]
        victim.run("test -e /var/lib/etcd/kvorum/member/identity")
        site.check_clients()

    def test_roots_environment_restores_a_backup(self, site):
        first = site.members[0]
        site.client.run("systemctl stop journal writer watcher")
        succeeds(first, f"{CTL} keyspace create tenant")
        files = " ".join(f"--{name}=/etc/kvorum/copies/{name}" for name in ("cacert", "cert", "key"))
        keys = "--encryption-key-file=backup.keys"
        first.run(CREATE_KEYS)
        succeeds(first, f"kvorum install backup --to={BACKUP} {keys} --endpoints={site.urls(2379)} {files}")
        revision = json.loads(site.etcdctl("put state saved -w json"))["header"]["revision"]
        export = f"kvorumctl --keyspace=- backup export --from={BACKUP} {keys} --to-revision={revision} saved.db"
        eventually(lambda: first.run(export))
        print(eventually(lambda: first.run(f"{CTL} cluster status | grep 'Can be restored: *yes'")))
        at_once(lambda member: member.run("systemctl stop kvorum"), site.members)
        for member, (data_dir, *wal_dir) in zip(site.members, self.DIRECTORIES, strict=True):
            wal_files = " ".join(f"{directory}/*" for directory in wal_dir)
            member.run(f"mv {data_dir}/member {data_dir}/member.old; rm -rf {wal_files}")
        at_once(lambda member: member.run("systemctl start --no-block kvorum"), site.members)
        succeeds(first, f"{CTL} cluster init --from={BACKUP} {keys} --yes")
        eventually(lambda: first.run(f"{CTL} cluster status"))
        assert site.etcdctl("get state --print-value-only") == "saved"

    def test_etcd_gets_the_default_keyspace_back_and_nothing_else(self, site):
        first = site.members[0]
        revision = json.loads(site.etcdctl("put state last -w json"))["header"]["revision"]
        assert "leaves out named keyspaces (tenant)" in succeeds(first, f"{CTL} snapshot save --keyspace=- back.db")
        for member in site.members[1:]:
            first.copy("back.db", member)
        succeeds(first, "kvorum uninstall backup")
        at_once(lambda member: succeeds(member, "kvorum uninstall member --skip-lock"), site.members)
        first.run("chown etcd /var/lib/etcd")  # Its disk is new.
        cluster = ",".join(f"etcd{index}=https://{member}:2380" for index, member in enumerate(site.members))
        for index, member in enumerate(site.members):
            member.run(
                "cat > /usr/local/bin/etcdutl; chmod +x /usr/local/bin/etcdutl", etcd_tool("etcdutl").read_bytes()
            )
            member.run(f"""file=$PWD/back.db; cd /var/lib/etcd
                etcdutl snapshot restore $file --name etcd{index} --data-dir restored --initial-cluster {cluster} \\
                    --initial-advertise-peer-urls https://{member}:2380 2>&1
                chown -R --reference=. restored
                [ ! -e member ] || mv member member.$(date +%s)
                mv restored/member . && rmdir restored""")
        site.members[1].run("cd /srv/etcd-wal; mv wal wal.old; mv /var/lib/etcd/member/wal .")
        for member in site.members:
            member.run("""rm /etc/systemd/system/etcd.service.d/zz-kvorum.conf
                systemctl daemon-reload; systemctl start --no-block etcd""")
        for member in site.members:
            reply = eventually(lambda member=member: site.etcdctl("get state -w json", f"https://{member}:2379"))
            assert json.loads(reply)["kvs"][0]["mod_revision"] == revision
            member.run("systemctl is-active etcd; if grep -q kvorum/ /var/lib/etcd/member/snap/db; then exit 1; fi")
        assert "permission denied" in fails(site.client, f"./etcdctl {APP} --endpoints={site.urls(2379)} user list")
        site.etcdctl("put state again")


class TestLiveMigration:
    def test_gateway_keeps_its_clients_through_the_cutover_and_the_return_to_etcds_port(self, site):
        first, gateway = site.members[0], "https://127.0.0.1:23790"
        old, new = (",".join(f"{member}:{port}" for member in site.members) for port in (2379, 2479))
        files = {"cert-file": "member.pem", "key-file": "member-key.pem", "trusted-ca-file": "ca.pem"}
        tls = " ".join(f"--{side}{name}={SSL}/{file}" for side in ("", "peer-") for name, file in files.items())
        flags = f"--join={new} {tls} --client-cert-auth --peer-client-cert-auth"
        for member in site.members:
            root = f"--cert={SSL}/root.pem --key={SSL}/root-key.pem"
            succeeds(member, f"{INSTALL} member --name=on-{member} --address={member}:2479 {flags} {root}")
        succeeds(first, f"{CTL} --endpoints={first}:2379 snapshot save seed.db")
        succeeds(first, f"{CTL} cluster init --from=seed.db --replica")
        succeeds(site.client, f"{INSTALL} gateway --endpoints={old} --standby-endpoints={new} {APP}")
        site.start_clients(gateway)

        source = f"--source={old} --source-cacert=$ETCDCTL_CACERT --source-cert=$ETCDCTL_CERT --source-key=$ETCDCTL_KEY"
        cutover = f"{CTL} replica cutover {source} --stop-source='touch frozen'"
        succeeds(first, f"{cutover} --dry-run")
        stop = """mkdir -p /etc/systemd/system/etcd.service.d
            printf '[Unit]\\nConditionPathExists=!/\\n' > /etc/systemd/system/etcd.service.d/zz-kvorum.conf
            systemctl daemon-reload
            systemctl stop --no-block --job-mode=ignore-dependencies etcd
            systemctl kill --signal=KILL etcd || true"""
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(succeeds, first, cutover)
            first.run("timeout 60 sh -c 'until [ -e frozen ]; do sleep 0.1; done'")
            at_once(lambda member: member.run(stop), site.members)
            running.result()
        print(f"Writes paused for {site.check_clients(gateway):.1f} s at the cutover")
        assert_fenced(first)

        succeeds(site.client, f"kvorum install gateway --endpoints={old},{new} --standby-endpoints=")
        for member in site.members:
            url = f"https://{member}:2379"
            succeeds(member, f"kvorum install member --listen-client-urls={url} --advertise-client-urls={url}")
        succeeds(site.client, f"kvorum install gateway --endpoints={old}")
        print(f"Writes paused for {site.check_clients(gateway):.1f} s at the return to port 2379")
        succeeds(first, f"{CTL} cluster status; systemctl start kvorum-snapshot")
