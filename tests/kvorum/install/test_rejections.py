"""Whatever a plan accepts also starts and works, and a rejection gives safe advice."""

import pytest

from kvorum.base.cli.commands import CommandFailed
from kvorum.install import layout, member_file, plan, steps
from kvorum.install.interfaces import Findings, Mistake
from kvorum.install.layout import BACKUP, GATEWAY, MEMBER, PROXY, SERVERS
from tests.kvorum.install.machine import FLAGS, NEW, FakeMachine, installed, restarts

MODE, RETENTION = "auto-compaction-mode", "auto-compaction-retention"
CAPABILITY = "CAP_NET_BIND_SERVICE"
each_server = pytest.mark.parametrize("role", SERVERS, ids=lambda role: role.name)


def with_drop_in(role, text):
    machine = installed(MEMBER, role)
    machine.put(f"{role.unit_file}.d/x.conf", f"[Service]\n{text}\n")
    return machine


def rejection(machine, role, flags=None):
    with pytest.raises(CommandFailed) as failure:
        machine.install(role, flags)
    return f"{failure.value.text} {failure.value.hint}"


MISTAKES = [
    (MEMBER, {MODE: "revision"}, "never compacts"),
    (MEMBER, {MODE: "revision", RETENTION: "8h"}, "never compacts"),
    (MEMBER, {RETENTION: "100000"}, "means 100000 hours"),
    (MEMBER, {MODE: "periodic", RETENTION: "1000"}, "means 1000 hours"),
    (MEMBER, {"max-txn-ops": "0"}, "every transaction"),
    (MEMBER, {"quota-backend-bytes": "8"}, "only 8 bytes"),
    (MEMBER, {"quota-backend-bytes": "8192"}, "only 8192 bytes"),
    (MEMBER, {"max-request-bytes": "10"}, "only 10 bytes"),
    (PROXY, {"max-send-bytes": "10"}, "only 10 bytes"),
    (MEMBER, {"join": "10.0.0.10:2380,10.0.0.11:2380"}, "peer port 2380"),
    (MEMBER, {"address": "10.0.0.10:2380"}, "peer port 2380"),
    (MEMBER, {"join": "https://10.0.0.10:2379"}, "client port 2379"),
    (PROXY, {"join": "10.0.0.10,[::1]:2380"}, "peer port 2380"),
    (GATEWAY, {"endpoints": "10.0.0.10:2380"}, "peer port 2380"),
    (BACKUP, {"endpoints": "https://10.0.0.10:2380"}, "peer port 2380"),
]


@pytest.mark.parametrize("is_first", [True, False], ids=["first", "later"])
@pytest.mark.parametrize(("role", "flags", "text"), MISTAKES)
def test_new_mistake_is_rejected(role, flags, text, is_first):
    machine = FakeMachine() if is_first else installed(role if role != BACKUP else MEMBER, role)
    assert text in rejection(machine, role, FLAGS[role] | flags)


@pytest.mark.parametrize(("flags", "text"), [(flags, text) for role, flags, text in MISTAKES if role == MEMBER])
def test_member_that_runs_with_a_mistake_is_upgraded_and_changed_with_a_warning(flags, text):
    machine = installed(MEMBER)
    machine.put(MEMBER.settings_file, member_file.edit(b"", machine.settings(MEMBER) | flags))
    assert text in rejection(machine, MEMBER, {})
    for changes in (machine.run(plan.upgrade, NEW), machine.install(MEMBER, flags | {"log-level": "warn"}, NEW)):
        assert restarts(changes) == ["kvorum"] and text in str(changes.notes)


@pytest.mark.parametrize(
    "flags",
    [
        {MODE: "revision", RETENTION: "1000"},
        {MODE: "revision", RETENTION: "0"},
        {MODE: "periodic"},
        {RETENTION: "720"},
        {RETENTION: "1000h"},
        {"quota-backend-bytes": "-1"},
        {"quota-backend-bytes": "16777216"},
        {"join": "https://10.0.0.10:2380,10.0.0.11:2379,fe80::2380"},
    ],
)
def test_intended_setting_is_accepted_without_a_warning(flags):
    assert "Warning" not in str(installed(MEMBER).install(MEMBER, flags).notes)


@pytest.mark.parametrize(
    ("url", "text"),
    [
        ("/run/backup", "lost at a reboot"),
        ("file:///var/run/backup", "lost at a reboot"),
        ("/var/lib/kvorum/backup", "within the member's data directory"),
        ("//nas/share", "not a network share"),
    ],
)
def test_backup_that_would_not_outlast_its_machine_is_rejected(url, text):
    for machine in (installed(MEMBER), installed(MEMBER, BACKUP)):
        assert text in rejection(machine, BACKUP, FLAGS[BACKUP] | {"to": url})


@pytest.mark.parametrize("path", ["/run/media/disk/backup", "/var/lib/kvorum-backup/main", "/srv/run/backup"])
def test_backup_on_a_disk_is_accepted_without_a_warning(path):
    assert "Warning" not in str(installed(MEMBER).install(BACKUP, FLAGS[BACKUP] | {"to": path}).notes)


@pytest.mark.parametrize(("old", "new"), [("periodic", "revision"), ("revision", "periodic")])
def test_new_compaction_mode_does_not_reinterpret_the_retention(old, new):
    machine = installed(MEMBER)
    machine.install(MEMBER, {MODE: old, RETENTION: "8"})
    assert "would mean 8" in rejection(machine, MEMBER, {MODE: new})
    assert restarts(machine.install(MEMBER, {MODE: new, RETENTION: "8"}))


@each_server
def test_findings_of_the_servers_checks_reach_the_operator(role):
    machine = installed(MEMBER, role)
    machine.findings = Findings(warnings=["weak key"], mistakes=[Mistake(("debug", "log-level"), "not ours", "")])
    assert "not ours" in rejection(machine, role, {"log-level": "warn"} if role == MEMBER else {"debug": "true"})
    assert "Warning: weak key" in machine.install(role, {}).notes


@each_server
def test_file_that_no_flag_names_gets_access_or_nothing_changes(role):
    machine = installed(MEMBER, role)
    for path in ("/srv/a.key", "/root/a.key", "/etc/kvorum/a.key"):
        machine.put(path, "", "certificates")
    for path in ("/srv/a.key", "/root/a.key"):
        machine.findings = Findings(files={path: "tenants.yaml"})
        text = rejection(machine, role, {})
        assert f"who cannot read {path}" in text and "chown" not in text
    machine.put(f"{role.unit_file}.d/x.conf", "SupplementaryGroups=certificates")
    assert "who cannot read" in rejection(machine, role, {})
    machine.findings = Findings(files={"/srv/a.key": "tenants.yaml"})
    machine.install(role, {})
    del machine.files[f"{role.unit_file}.d/x.conf"]
    machine.findings = Findings(files={"/etc/kvorum/a.key": "tenants.yaml"})
    machine.install(role, {})
    assert machine.can_access(role.user, "/etc/kvorum/a.key")


@each_server
@pytest.mark.parametrize(
    ("drop_in", "may_bind"),
    [
        ("", False),
        (f"AmbientCapabilities={CAPABILITY}", False),
        (f"CapabilityBoundingSet={CAPABILITY}", False),
        (f"CapabilityBoundingSet={CAPABILITY}\nAmbientCapabilities={CAPABILITY}", True),
        (f"CapabilityBoundingSet=~\nAmbientCapabilities={CAPABILITY}", True),
    ],
)
def test_privileged_port_needs_the_capability(role, drop_in, may_bind):
    machine = with_drop_in(role, drop_in)
    machine.findings = Findings(ports=[443])
    if not may_bind:
        assert f"AmbientCapabilities={CAPABILITY}" in rejection(machine, role, {})
        machine.first_unprivileged_port = 0
    assert restarts(machine.install(role, {})) == [role.unit]


def test_socket_needs_a_directory_that_the_unit_may_write():
    machine = installed(PROXY)
    machine.findings = Findings(sockets=["relative.sock", "/run/kvorum-proxy/a.sock"])
    assert "cannot create the socket /run" in rejection(machine, PROXY, {})
    machine.put(f"{PROXY.unit_file}.d/x.conf", "RuntimeDirectory=kvorum-proxy")
    assert restarts(machine.install(PROXY, {}))


@each_server
def test_missing_environment_file_is_rejected_unless_it_is_optional(role):
    assert "/etc/none, which does not exist" in rejection(with_drop_in(role, "EnvironmentFile=/etc/none"), role, {})
    assert restarts(with_drop_in(role, "EnvironmentFile=-/etc/none").install(role, {}))


@pytest.mark.parametrize("has_files", [True, False])
@pytest.mark.parametrize(
    ("role", "flag", "value"),
    [
        (MEMBER, "audit-log-path", "/var/log/x.log"),
        (MEMBER, "log-outputs", "/var/log/x.log"),
        (PROXY, "audit-log-path", "/srv/x.log"),
        (MEMBER, "data-dir", "/var/lib"),
        (MEMBER, "wal-dir", "/mnt"),
        (BACKUP, "to", "/srv"),
    ],
)
def test_shared_directory_is_neither_taken_over_nor_advised_to_be(role, flag, value, has_files):
    machine = installed(MEMBER) if role == BACKUP else FakeMachine()
    directory = value.removesuffix("/x.log")
    machine.put(*((f"{directory}/other", "") if has_files else (directory, None)))
    text = rejection(machine, role, FLAGS[role] | {flag: value})
    assert f"cannot write to {directory}" in text and "chown" not in text


@pytest.mark.parametrize(("entry", "is_advised"), [("manifests", True), ("photos", False)])
def test_new_owner_is_advised_only_for_a_directory_with_kvorums_data(entry, is_advised):
    machine = installed(MEMBER)
    machine.put(f"/srv/backup/{entry}", None)
    assert ("chown -R" in rejection(machine, BACKUP)) == is_advised


def test_output_of_the_wrong_type_or_owner_is_rejected_or_corrected():
    machine = installed(MEMBER)
    machine.put("/srv/logs", None, "kvorum")
    for path in ("/srv/logs/a.log", "/var/log/kvorum/audit.log"):
        machine.put(path, "", "root")
    machine.put("/srv/logs/old", None, "kvorum")
    assert "is a directory" in rejection(machine, MEMBER, {"audit-log-path": "/srv/logs/old"})
    assert "existing file" in rejection(machine, MEMBER, {"audit-log-path": "/srv/logs/a.log"})
    assert "is not a directory" in rejection(machine, BACKUP, {"to": "/srv/logs/a.log"})
    machine.install(MEMBER)
    assert machine.can_access("kvorum", "/var/log/kvorum/audit.log", "w")


def test_read_only_usr_local_gets_no_links():
    machine = FakeMachine()
    machine.read_only = ("/usr",)
    for changes in (machine.install(GATEWAY), machine.run(plan.upgrade, NEW)):
        assert restarts(changes) and "/usr/local/bin is read-only" in str(changes.notes)
    assert not any(map(machine.link_target, layout.COMMANDS))
    assert "/usr/local" not in str(machine.run(plan.uninstall, GATEWAY).notes)


@pytest.mark.parametrize("directory", ["/opt", "/etc/kvorum", "/etc/systemd", "/srv"])
def test_other_read_only_directory_is_rejected_before_the_first_step(directory):
    machine = FakeMachine()
    machine.read_only = (directory,)
    assert "read-only file system" in rejection(machine, MEMBER, FLAGS[MEMBER] | {"data-dir": "/srv/data"})


@pytest.mark.parametrize("role", [MEMBER, PROXY], ids=lambda role: role.name)
@pytest.mark.parametrize(
    ("line", "expected"),
    [
        *((line, None) for line in ("MemoryMax=1G", "MemoryHigh=10%", "MemoryMax=20G\nMemoryHigh=1073741824")),
        *((line, "4096MiB") for line in ("MemoryMax=6G", "MemoryMax=infinity", "MemoryMax=1G\nMemoryMax=")),
    ],
)
def test_default_memory_limit_yields_to_a_lower_one_of_a_later_drop_in(role, line, expected):
    machine = with_drop_in(role, line)
    machine.run(plan.upgrade, NEW)
    assert machine.settings(role).get("memory-limit") == expected


@pytest.mark.parametrize("role", [MEMBER, PROXY], ids=lambda role: role.name)
@pytest.mark.parametrize(("limit", "warns"), [("512", True), ("50M", True), ("512M", False)])
def test_units_memory_limit_below_the_servers_minimum_causes_a_warning(role, limit, warns):
    notes = with_drop_in(role, f"MemoryMax={limit}").install(role, {}).notes
    assert ("may be killed" in str(notes)) == warns


def test_operators_own_memory_limit_stays_with_a_warning():
    machine = with_drop_in(PROXY, "MemoryMax=1G")
    assert "above the unit's 1024MiB" in str(machine.install(PROXY, {"memory-limit": "2GiB"}).notes)
    assert not any(isinstance(step, steps.Write) for step in machine.install(PROXY).steps)


@pytest.mark.parametrize("line", ["SupplementaryGroups=adm", "LoadCredential=a:/b", "ProtectHome=no"])
def test_unit_with_more_access_keeps_its_writable_directories(line):
    machine = with_drop_in(BACKUP, line)
    machine.run(plan.upgrade, NEW)
    assert 'ReadWritePaths="/srv/backup"' in machine.text(BACKUP.drop_in)


def test_file_that_the_units_groups_cannot_read_is_rejected():
    machine = with_drop_in(GATEWAY, "SupplementaryGroups=adm")
    machine.put("/srv/ca.pem", "", "certificates")
    machine.put(GATEWAY.settings_file, "FLAGS=--cacert=/srv/ca.pem")
    assert "who cannot read /srv/ca.pem" in rejection(machine, GATEWAY, {})
