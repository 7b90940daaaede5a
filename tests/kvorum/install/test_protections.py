"""Settings that would not start or not protect, the servers' warnings, and mounts that systemd does not know."""

import re

import pytest

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.net.srv import SrvRecord
from kvorum.install import checks, etcd_settings, output, plan
from kvorum.install.host import Host
from kvorum.install.layout import BACKUP, GATEWAY, MEMBER, PROXY, REPLICA, SNAPSHOT
from tests.kvorum.install.machine import FLAGS, NEW, FakeMachine, installed, visible

PLAIN = {"address": "10.0.0.10", "join": "10.0.0.10"}
FILES = {"cert-file": "/root/proxy0/proxy0.pem", "key-file": "/root/proxy0/proxy0.key"}
CA = {"trusted-ca-file": "/root/proxy0/ca.pem"}
MIXED = {"listen-client-urls": "https://10.0.0.10:2379,http://10.0.0.10:2379"}


@pytest.mark.parametrize(
    ("flags", "error"), [(CA, "no client listener has TLS"), (CA | FILES | MIXED, "requires no client certificate")]
)
def test_ca_file_does_not_count_as_mtls_for_a_plain_listener(flags, error):
    with pytest.raises(CommandFailed, match=error):
        FakeMachine().install(MEMBER, PLAIN | flags)


def test_plain_listener_beside_mtls_is_accepted_on_loopback_or_on_request():
    mtls = PLAIN | CA | FILES | {"client-cert-auth": "true"}
    local = {"listen-client-urls": "https://10.0.0.10:2379,http://127.0.0.1:2379"}
    assert FakeMachine().install(MEMBER, mtls | local).steps
    assert FakeMachine().install(MEMBER, mtls | MIXED, without_mtls=True).steps


def plain_member():
    machine = FakeMachine()
    machine.install(MEMBER, PLAIN, without_mtls=True)
    machine.init_cluster()
    return machine


COMMAND = f"ExecStart=\nExecStart={MEMBER.link}/bin/kvorum --config-file {MEMBER.settings_file}"


@pytest.mark.parametrize(
    ("setting", "drop_in", "error"),
    [
        ("client-transport-security: {client-cert-auth: true}", "", "no client listener has TLS"),
        ("cors: https://a.example/", "", "no browser sends"),
        ("", "Environment=ETCD_CLIENT_CERT_AUTH=true", "ETCD_CLIENT_CERT_AUTH would have no effect"),
        ("", "EnvironmentFile=/etc/default/etcd", "ETCD_TRUSTED_CA_FILE would have no effect"),
        ("", f"{COMMAND} \\\n  --enable-auth", "--enable-auth would have no effect"),
        ("", f"Environment='MORE=--name a --auto-tls'\n{COMMAND} $MORE", "--auto-tls would have no effect"),
    ],
)
def test_upgrade_rejects_a_member_that_would_no_longer_start(setting, drop_in, error):
    machine = plain_member()
    machine.put("/etc/default/etcd", "ETCD_TRUSTED_CA_FILE=/ca.pem\n")
    machine.put(MEMBER.settings_file, f"{machine.text(MEMBER.settings_file)}{setting}\n")
    machine.put(f"{MEMBER.unit_file}.d/own.conf", f"[Service]\n{drop_in}\n")
    with pytest.raises(CommandFailed, match=f"cannot upgrade kvorum: .*{error}"):
        machine.plan(plan.upgrade, NEW)


def test_upgrade_warns_of_a_harmless_variable_of_the_unit():
    machine = plain_member()
    machine.put(f"{MEMBER.unit_file}.d/own.conf", "[Service]\nEnvironment=ETCD_LOG_LEVEL=debug\n")
    assert "'ETCD_LOG_LEVEL'" in output.introduction(machine.plan(plan.upgrade, NEW), dry_run=True)


@pytest.mark.parametrize(
    ("role", "text", "error"),
    [
        (REPLICA, "KVORUMCTL_SOURCE=http://a:1\nFLAGS=--source-cacert=/ca.pem\n", "--source-cacert has no effect"),
        (SNAPSHOT, "ETCDCTL_DISCOVERY_SRV=a.test\nETCDCTL_USER=root:pw\n", "no endpoint that can be verified"),
    ],
)
def test_upgrade_rejects_a_job_that_would_no_longer_connect(role, text, error, monkeypatch):
    monkeypatch.setattr("kvorum.base.net.srv.srv_records", lambda _name: [SrvRecord("b.test.", 1, 0, 0)])
    machine = plain_member()
    machine.put(role.settings_file, text)
    assert machine.plan(plan.upgrade, NEW).steps
    machine.enabled.add(role.enabled_unit)
    with pytest.raises(CommandFailed, match=error):
        machine.plan(plan.upgrade, NEW)


@pytest.mark.parametrize(
    ("role", "flags", "error"),
    [
        (PROXY, {"auto-tls": "true", "client-crl-file": "f"}, "needs --trusted-ca-file"),
        (PROXY, {"metrics-addr": "https://127.0.0.1:0"}, "https --metrics-addr needs --cert-file"),
        (PROXY, {"tls-min-version": "TLS1.3"}, "needs --cert-file"),
        (PROXY, {"endpoints": "http://127.0.0.1:1", "cacert": "ca"}, "no effect on http://"),
        (PROXY, {"cors": "a.example"}, "write https://a.example"),
        (PROXY, {"host-whitelist": "a:1"}, "no request has the host"),
        (GATEWAY, {"trusted-ca-file": "ca"}, "verifies only the endpoints of --discovery-srv"),
        (GATEWAY, {"trusted-ca-file": "ca", "discovery-srv": "a.test", "insecure-discovery": "true"}, "verifies only"),
        (BACKUP, {"to": "/b", "endpoints": "http://127.0.0.1:1", "cacert": "ca"}, "--cacert has no effect"),
    ],
)
def test_server_with_a_protection_without_effect_is_rejected(role, flags, error):
    with pytest.raises(CommandFailed, match=error):
        checks.check_server(role, flags, {}, [])


FREE_PORT = {"listen-addr": "127.0.0.1:0"}


@pytest.mark.parametrize(
    ("role", "flags", "warning"),
    [
        (BACKUP, {"to": "/b", "retention": "3m"}, "--retention=3m means 3 minutes"),
        (PROXY, FREE_PORT | {"enable-pprof": "true"}, "--enable-pprof has no effect"),
        (PROXY, FREE_PORT | {"operator-user": "a:b"}, "--operator-user has no effect"),
        (PROXY, FREE_PORT | {"serve-keyspaces": "true"}, "common names and revoked certificates have no effect"),
        (PROXY, FREE_PORT | {"audit-log-path": "stdout", "enable-log-rotation": "true"}, "--enable-log-rotation has"),
        (PROXY, FREE_PORT | {"cacert": ""}, "a security setting is empty"),
        (GATEWAY, FREE_PORT | {"trusted-ca-file": ""}, "a security setting is empty"),
    ],
)
def test_servers_warnings_are_reported(role, flags, warning):
    (found,) = checks.check_server(role, flags, {}, []).warnings
    assert found.startswith(warning)


HTTPS = {"listen-client-urls": "https://10.0.0.10:2379"}
PEER = {"listen-peer-urls": "http://10.0.0.10:2380", "peer-cert-file": "c", "peer-key-file": "k"}


@pytest.mark.parametrize(
    ("values", "ignored"),
    [
        (CA | FILES | {"client-cert-auth": "true"}, "cert-file client-cert-auth key-file trusted-ca-file"),
        (HTTPS | CA | FILES | {"client-cert-auth": "true"}, ""),
        (HTTPS | FILES | {"client-cert-auth": "true", "client-crl-file": "f"}, ""),
        (HTTPS | FILES | {"client-cert-allowed-hostname": "h"}, "client-cert-allowed-hostname"),
        (HTTPS | CA | {"auto-tls": "true", "client-cert-auth": "true"}, "client-cert-auth trusted-ca-file"),
        (CA | FILES | {"listen-metrics-urls": "https://10.0.0.10:1", "client-cert-auth": "true"}, "client-cert-auth"),
        (PEER | {"peer-client-cert-auth": "true"}, "peer-cert-file peer-client-cert-auth peer-key-file"),
        (PEER | {"join": "http://10.0.0.10:2380,https://10.0.0.11:2380"}, ""),
        ({"peer-auto-tls": "true", "peer-client-cert-auth": "true"}, "peer-client-cert-auth"),
    ],
)
def test_only_settings_that_etcd_has_ignored_are_left_out(values, ignored):
    assert sorted(etcd_settings.ignored_settings(values)) == ignored.split()


def test_origins_and_hosts_that_etcd_never_matched_are_left_out():
    found = etcd_settings.translate(["--cors=https://a/,https://b", "--host-whitelist=a:1,b"], {}, "/", None, None)
    assert (found.values["cors"], found.values["host-whitelist"], len(found.warnings)) == ("https://b", "b", 2)
    assert etcd_settings.translate(["--host-whitelist=a:1"], {}, "/", None, None).obstacles


def awaited(machine, role):
    """The arguments of the commands that wait for a mount."""
    return re.findall(r"^ExecStartPre=.*exit 75' (.*)", (machine.read(role.drop_in) or b"").decode(), re.MULTILINE)


@pytest.mark.parametrize(
    ("role", "flags", "mount_point", "arguments"),
    [
        (BACKUP, {"to": "/mnt/b"}, "/mnt/b", "/mnt/b /mnt/b"),
        (
            BACKUP,
            {"to": "/var/lib/kvorum-backup/main"},
            BACKUP.state_dir,
            f"{BACKUP.state_dir} {BACKUP.state_dir}/main",
        ),
        (BACKUP, {"to": "/mnt/5% $x/b"}, "/mnt/5% $x", "'/mnt/5%% $$x' '/mnt/5%% $$x/b'"),
        (MEMBER, {"data-dir": "/mnt/d/data"}, "/mnt/d", "/mnt/d /mnt/d/data"),
        (MEMBER, {"wal-dir": "/mnt/wal"}, "/mnt/wal", "/mnt/wal /mnt/wal"),
        (PROXY, {"audit-log-path": "/mnt/log/audit.log"}, "/mnt/log", "/mnt/log /mnt/log"),
    ],
)
def test_unit_waits_for_its_mount_and_no_run_forgets_it(role, flags, mount_point, arguments):
    machine = installed(MEMBER) if role == BACKUP else FakeMachine()
    machine.mounted = ["/var", mount_point]
    machine.install(role, FLAGS[role] | flags)
    assert awaited(machine, role) == [arguments]
    assert not visible(machine.install(role, flags))

    machine.mounted = ["/var"]
    for command in (lambda: machine.install(role, flags), lambda: machine.plan(plan.upgrade, NEW)):
        with pytest.raises(CommandFailed, match=re.escape(f"{mount_point} is not mounted")):
            command()


def test_upgrade_adds_the_wait_and_another_directory_ends_it():
    machine = installed(MEMBER, BACKUP)
    assert not awaited(machine, BACKUP)
    machine.mounted = ["/srv"]
    machine.run(plan.upgrade, NEW)
    assert awaited(machine, BACKUP) == ["/srv /srv/backup"]
    assert 'ReadWritePaths="-/srv/backup"' in machine.text(BACKUP.drop_in)
    machine.mounted = []
    machine.install(BACKUP, {"to": "/backup"}, NEW)
    assert not awaited(machine, BACKUP)


def test_missing_mount_of_the_snapshots_is_awaited_but_blocks_no_upgrade():
    machine = FakeMachine()
    machine.mounted = ["/var/lib/kvorum-snapshots"]
    machine.install(MEMBER)
    machine.mounted = []
    assert "kvorum-snapshots is not mounted" in str(machine.run(plan.upgrade, NEW).notes)
    assert awaited(machine, SNAPSHOT) == ["/var/lib/kvorum-snapshots /var/lib/kvorum-snapshots"]


def test_host_finds_the_mount_behind_a_link_and_above_a_missing_path(tmp_path):
    (tmp_path / "link").symlink_to("/proc")
    assert Host().mount_point(f"{tmp_path}/link/missing/directory") == "/proc"
