"""The decisions of `kvorum install`, `upgrade` and `uninstall`."""

import pytest
from cryptography import x509

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.net.cluster_secret import ClusterSecret, ca_bundle
from kvorum.install import env_file, layout, plan, steps
from kvorum.install.changes import Locking
from kvorum.install.interfaces import Peers
from kvorum.install.layout import BACKUP, GATEWAY, MEMBER, PREVIOUS, PROXY, REPLICA, SERVERS, SNAPSHOT
from tests.kvorum.install.machine import (
    FLAGS,
    KEY,
    NEW,
    NOW_S,
    OLD,
    RUNNING,
    SECRET,
    TEMPLATES,
    FakeMachine,
    installed,
    manual,
    release,
    restarts,
    visible,
)

CLUSTER_WIDE = {"enable-auth", "auto-compaction-retention"}
DAY_S = 86400
each_server = pytest.mark.parametrize("role", SERVERS, ids=lambda role: role.name)


def upgraded(*roles):
    machine = installed(*roles)
    machine.run(plan.upgrade, NEW)
    return machine


def mistaken_for_new():
    machine = FakeMachine()
    machine.install(MEMBER)
    machine.cluster = RUNNING
    return machine


def fail_to_start(machine, *command):
    *done, failed, _ = machine.plan(*command).steps
    for step in done:
        machine.apply(step)
    return failed


RUNS = {
    "new member": (FakeMachine, plan.install, OLD, MEMBER, FLAGS[MEMBER], {}),
    "new proxy": (FakeMachine, plan.install, OLD, PROXY, FLAGS[PROXY], {}),
    "new gateway": (FakeMachine, plan.install, OLD, GATEWAY, FLAGS[GATEWAY], {}),
    "new backup": (lambda: installed(MEMBER), plan.install, OLD, BACKUP, FLAGS[BACKUP], {}),
    "changed flag": (lambda: installed(MEMBER), plan.install, OLD, MEMBER, {"log-level": "warn"}, {}),
    "dropped defaults": (mistaken_for_new, plan.install, OLD, MEMBER, {}, {}),
    "member upgrade": (lambda: installed(MEMBER), plan.upgrade, NEW),
    "third release": (lambda: upgraded(PROXY, GATEWAY), plan.upgrade, release("2.0.0")),
    "going back": (lambda: upgraded(GATEWAY), plan.upgrade, OLD),
    "member adoption": (lambda: manual(MEMBER), plan.upgrade, NEW),
    "proxy adoption": (lambda: manual(PROXY), plan.upgrade, NEW),
    "uninstall": (lambda: installed(MEMBER), plan.uninstall, MEMBER),
}


@pytest.mark.parametrize("quarter", range(4))
@pytest.mark.parametrize("name", RUNS)
def test_run_killed_after_any_step_is_finished_by_the_next(name, quarter):
    prepare, *command = RUNS[name]
    machine = prepare()
    whole = machine.copy()
    for index, step in enumerate(whole.run(*command).steps):
        machine.apply(step)
        if index % 4 == quarter:
            resumed = machine.copy()
            resumed.run(*command)
            assert resumed.state() == whole.state(), step
    assert whole.unlocked_stops == 0


@pytest.mark.parametrize("name", RUNS)
def test_identical_second_run_changes_nothing(name):
    prepare, *command = RUNS[name]
    machine = prepare()
    assert machine.run(*command).notes[-1].startswith("Next: ")
    assert all(isinstance(step, steps.AwaitReady) for step in machine.plan(*command).steps)


def test_killed_change_that_is_reverted_leaves_the_old_settings_running():
    machine = installed(GATEWAY)
    before = machine.copy()
    for step in machine.plan(plan.install, OLD, GATEWAY, {"endpoints": "10.0.0.21:1"}, {}).steps:
        machine.apply(step)
        reverted = machine.copy()
        reverted.install(GATEWAY)
        assert reverted.state() == before.state()


def test_member_of_a_new_cluster_gets_the_production_defaults():
    machine = FakeMachine()
    assert "cluster init" in machine.install(MEMBER).notes[-1]
    assert machine.settings(MEMBER).items() >= {
        ("enable-auth", "true"), ("initial-retention", "8h"), ("memory-limit", "4096MiB"),
        ("audit-log-path", "/var/log/kvorum/audit.log"), ("listen-metrics-urls", "http://10.0.0.10:2381"),
        ("cluster-secret", layout.SECRET),
    }  # fmt: skip
    assert "auto-compaction-retention" not in machine.settings(MEMBER)
    assert "https://10.0.0.12:2379" in machine.text("/etc/kvorum/root/env")
    assert machine.can_access(SNAPSHOT.user, env_file.read(machine.text(SNAPSHOT.settings_file))["ETCDCTL_KEY"])


@pytest.mark.parametrize("evidence", ["peers", "peers and an error", "local data", "peers that start later"])
def test_member_of_an_existing_cluster_enables_nothing_cluster_wide(evidence):
    machine = mistaken_for_new() if "later" in evidence else FakeMachine()
    if evidence == "local data":
        machine.init_cluster()
    machine.cluster = Peers(has_data="peers" in evidence, errors=["timed out"] * ("error" in evidence))
    changes = machine.install(MEMBER)
    assert not CLUSTER_WIDE & machine.settings(MEMBER).keys()
    assert "no default for --enable-auth" in changes.notes[0]
    assert restarts(changes) == ["kvorum"] and not machine.info("/var/lib/kvorum/new-cluster-defaults")


@pytest.mark.parametrize(("peers", "address"), [(Peers(errors=["timed out"]), "10.0.0.10"), (Peers(), "10.0.0.13")])
def test_uncertain_cluster_requires_a_choice_of_authentication(peers, address):
    machine, flags = FakeMachine(), FLAGS[MEMBER] | {"address": address}
    machine.cluster = peers
    with pytest.raises(CommandFailed, match="cannot tell whether the cluster is new"):
        machine.install(MEMBER, flags)
    machine.install(MEMBER, flags | {"enable-auth": "false"})
    assert machine.settings(MEMBER)["enable-auth"] == "false"


@pytest.mark.parametrize(
    ("role", "flags", "error"),
    [
        (MEMBER, {"address": "10.0.0.10", "join": "10.0.0.10"}, "needs --cluster-secret"),
        (
            MEMBER,
            {"trusted-ca-file": "/root/proxy0/ca.pem", "auto-tls": "true", "listen-client-urls": "https://[::]:1"},
            "would create a cluster",
        ),
        (MEMBER, FLAGS[MEMBER] | {"election-timeout": "1"}, "at least as 5 times"),
        (MEMBER, FLAGS[MEMBER] | {"data-dir": "/home/data"}, "the unit cannot use /home/data"),
        (MEMBER, FLAGS[MEMBER] | {"cluster-secret": "/root/none"}, "does not exist"),
        (PROXY, {"join": "10.0.0.10"}, "needs --credentials"),
        (GATEWAY, {}, "needs --endpoints"),
        (BACKUP, FLAGS[BACKUP], "needs --endpoints"),
        (BACKUP, {}, "needs --to"),
    ],
)
def test_unsafe_or_invalid_first_installation_is_rejected(role, flags, error):
    with pytest.raises(CommandFailed, match=error):
        FakeMachine().install(role, flags)


def test_directory_with_files_of_other_programs_is_not_taken_over():
    machine = FakeMachine()
    machine.put("/var/log/syslog", "")
    with pytest.raises(CommandFailed, match="cannot write to /var/log"):
        machine.install(MEMBER, FLAGS[MEMBER] | {"audit-log-path": "/var/log/audit.log"})


def test_given_flags_change_and_omitted_ones_stay():
    machine = installed(*SERVERS)
    for role, name in zip(SERVERS, ("repair-interval", "shed-after", "retry-delay", "retention"), strict=True):
        before = machine.settings(role)
        assert restarts(machine.install(role, {name: "9h"})) == [role.unit]
        assert machine.settings(role) == before | {name: "9h"}


@pytest.mark.parametrize(("role", "name"), [(MEMBER, "memory-limit"), (PROXY, "drain-period")])
def test_removed_default_does_not_return(role, name):
    machine = installed(role)
    machine.install(role, {name: ""})
    machine.install(role)
    machine.run(plan.upgrade, NEW)
    assert name not in machine.settings(role)


@pytest.mark.parametrize(
    ("line", "has_restarted", "expected"),
    [("log-level: warn", False, ["kvorum"]), ("log-level: warn", True, []), ("# a comment", False, [])],
)
def test_operator_edit_causes_a_restart_only_if_it_is_not_in_effect(line, has_restarted, expected):
    machine = installed(MEMBER)
    machine.put(MEMBER.settings_file, edited := machine.text(MEMBER.settings_file) + line)
    if has_restarted:
        machine.start("kvorum")
    assert restarts(machine.install(MEMBER)) == expected
    assert machine.text(MEMBER.settings_file) == edited


def test_flag_that_undoes_a_running_edit_causes_a_restart():
    machine = installed(GATEWAY)
    machine.put(GATEWAY.settings_file, machine.text(GATEWAY.settings_file).replace(".20:", ".21:"))
    machine.start(GATEWAY.unit)
    assert restarts(machine.install(GATEWAY)) == [GATEWAY.unit]


def test_upgrade_updates_only_unedited_units():
    machine = installed(PROXY, GATEWAY)
    machine.put(PROXY.unit_file, edited := machine.text(PROXY.unit_file) + "Nice=1\n")
    machine.run(plan.upgrade, NEW._replace(templates={name: text + "# new\n" for name, text in TEMPLATES.items()}))
    assert machine.text(PROXY.unit_file) == edited and machine.text(GATEWAY.unit_file).endswith("# new\n")


def test_adoption_keeps_edits_and_settings_and_starts_no_unused_unit():
    machine = manual(MEMBER)
    machine.put(MEMBER.unit_file, TEMPLATES["kvorum.service"].replace("/opt/kvorum/", "/opt/v2/") + "Nice=1\n")
    machine.put(f"{MEMBER.unit_file}.d/override.conf", "[Service]\nCPUWeight=500\n")
    assert restarts(machine.run(plan.upgrade, NEW)) == ["kvorum"]
    assert machine.text(MEMBER.unit_file).endswith("Nice=1\n") and machine.info(f"{MEMBER.unit_file}.d/override.conf")
    assert machine.text(MEMBER.settings_file) == TEMPLATES["member.yaml"]
    for role in (MEMBER, SNAPSHOT, REPLICA):
        assert f"ExecStart={role.link}/bin/" in machine.text(role.unit_file) and machine.links[role.link] == NEW.path


@pytest.mark.parametrize("drop_in", ["", "Group=certificates"])
def test_adopted_proxy_gets_its_own_user_and_drains(drop_in):
    machine = manual(PROXY)
    machine.put(f"{PROXY.unit_file}.d/x.conf", drop_in)
    assert restarts(machine.run(plan.upgrade, NEW)) == [PROXY.unit]
    assert "\nUser=kvorum-proxy\n" in machine.text(PROXY.unit_file)
    assert machine.settings(PROXY) == FLAGS[PROXY] | {"credentials": "/etc/kvorum/proxy0", "drain-period": "auto"}
    assert machine.can_access("kvorum-proxy", "/etc/kvorum/proxy0/proxy0.key")


def test_example_settings_of_an_unused_member_are_not_adopted():
    machine = manual(PROXY)
    machine.cluster = RUNNING
    machine.install(MEMBER)
    assert not CLUSTER_WIDE & machine.settings(MEMBER).keys()


def test_drop_in_that_pins_another_program_is_named():
    machine = installed(GATEWAY)
    machine.put(f"{GATEWAY.unit_file}.d/x.conf", "[Service]\nExecStart=\nExecStart=/opt/kvorum/bin/kvorum $FLAGS\n")
    with pytest.raises(CommandFailed, match=r"x\.conf must use /opt/kvorum-releases/gateway/bin/"):
        machine.run(plan.upgrade, NEW)


def test_memory_limit_of_a_drop_in_is_not_overridden():
    machine = FakeMachine()
    machine.put(f"{PROXY.unit_file}.d/x.conf", "[Service]\nMemoryMax=1G\n")
    machine.install(PROXY)
    assert "memory-limit" not in machine.settings(PROXY)


def test_readable_file_stays_in_place_and_a_hidden_one_is_copied():
    machine = installed(PROXY)
    machine.put("/srv/tenants.yaml", "")
    machine.install(PROXY, {"namespaces-file": "/srv/tenants.yaml", "agent-ca-file": "/root/proxy0/ca.pem"})
    settings = machine.settings(PROXY)
    assert settings["namespaces-file"] == "/srv/tenants.yaml"
    assert machine.can_access(PROXY.user, settings["agent-ca-file"])


def test_secrets_are_in_no_unit_or_command_line_and_private_to_their_role():
    machine = installed(*SERVERS)
    shown = [
        machine.install(PROXY, {"operator-user": "op:hunter2"}),
        machine.install(BACKUP, {"user": "op:hunter2", "to": "s3://b/p"}, environ={"AWS_SECRET_ACCESS_KEY": "hunter2"}),
        machine.install(MEMBER, {"discovery-password": "hunter2"}),
    ]
    assert "hunter2" not in str([(visible(changes), changes.notes) for changes in shown])
    holders = {path: file.owner for path, file in machine.files.items() if b"hunter2" in (file.content or b"")}
    assert holders == {PROXY.settings_file: "root", BACKUP.settings_file: "root", MEMBER.settings_file: "kvorum"}
    assert machine.checked_variables["AWS_SECRET_ACCESS_KEY"] == "hunter2"
    for role in (PROXY, BACKUP):
        assert "hunter2" not in env_file.read(machine.text(role.settings_file))["FLAGS"]
    for path in (layout.SECRET, layout.BACKUP_KEYS, "/etc/kvorum/root/root.key", "/etc/kvorum/backup/root.key"):
        assert machine.info(path) and not any(machine.can_access(role.user, path) for role in (PROXY, GATEWAY))


def test_backup_away_from_the_members_takes_the_credentials_of_the_shell():
    machine = FakeMachine()
    machine.install(BACKUP, environ={"ETCDCTL_ENDPOINTS": "https://a:1", "ETCDCTL_KEY": "/root/proxy0/proxy0.key"})
    assert machine.settings(BACKUP).items() >= {("endpoints", "https://a:1"), ("key", "/etc/kvorum/backup/key")}


def test_directory_with_special_characters_stays_text():
    machine = FakeMachine()
    machine.install(MEMBER, FLAGS[MEMBER] | {"data-dir": "/srv/a b%h$X"})
    assert 'ReadWritePaths="/srv/a b%%h$X"\n' in machine.text(MEMBER.drop_in)
    assert machine.settings(MEMBER)["data-dir"] == "/srv/a b%h$X"


@pytest.mark.parametrize(
    ("days", "stages", "is_renewed"), [(30, 0, False), (300, 0, True), (400, 0, True), (0, 1, False), (0, 2, True)]
)
def test_rerun_renews_expiring_or_rotated_certificates_without_a_restart(days, stages, is_renewed):
    machine, secret = installed(MEMBER, BACKUP), SECRET
    before = machine.copy()
    machine.now_s += days * DAY_S
    for _ in range(stages):
        secret = secret.rotated(NOW_S)
    machine.put(layout.SECRET, secret.encode(), "kvorum")
    assert not restarts(machine.install(MEMBER))  # Its flag names the copy from before the rotation.
    assert machine.text(layout.SECRET) == secret.encode()
    for directory in (layout.ROOT_CREDENTIALS, BACKUP.files_dir):
        pem = machine.read(f"{directory}/root.pem")
        assert (pem != before.read(f"{directory}/root.pem")) == is_renewed
        x509.load_pem_x509_certificate(pem).verify_directly_issued_by(secret.client_cas[0].certificate)
        assert machine.text(f"{directory}/ca.pem").count("BEGIN") == len(secret.client_cas)


def test_each_stage_of_a_rotation_is_installed_without_a_restart():
    machine, secret = installed(MEMBER), SECRET
    for _ in range(4):
        machine.put("/root/cluster.pem", (secret := secret.rotated(NOW_S)).encode())
        assert not restarts(machine.install(MEMBER)) and machine.text(layout.SECRET) == secret.encode()


@pytest.mark.parametrize(
    ("role", "path", "content"),
    [
        (MEMBER, "/root/cluster.pem", ClusterSecret.create(NOW_S).encode()),
        (MEMBER, "/root/cluster.pem", SECRET.rotated(NOW_S).rotated(NOW_S).encode()),
        (BACKUP, "/root/backup.keys", "cd" * 32),
    ],
    ids=["another secret", "a skipped stage", "another key"],
)
def test_installed_key_is_not_overwritten_even_with_force(role, path, content):
    machine = installed(MEMBER, BACKUP)
    machine.put(path, content)
    with pytest.raises(CommandFailed, match=path):
        machine.install(role, locking=Locking.SKIPPED)


def test_added_backup_key_restarts_the_backup():
    machine = installed(MEMBER, BACKUP)
    machine.put("/root/backup.keys", "cd" * 32 + "\n" + KEY)
    assert restarts(machine.install(BACKUP)) == [BACKUP.unit]


@pytest.mark.parametrize("name", ["data-dir", "wal-dir"])
def test_member_is_not_pointed_away_from_its_data(name):
    with pytest.raises(CommandFailed, match="would start without"):
        installed(MEMBER).install(MEMBER, {name: "/srv/empty"}, locking=Locking.SKIPPED)


def test_upgrade_does_not_restart_a_member_with_force_new_cluster():
    machine = installed(MEMBER)
    with pytest.raises(CommandFailed, match="would split it"):
        machine.install(MEMBER, {"force-new-cluster": "true"})
    machine.cluster = Peers()
    assert "--force-new-cluster=false" in machine.install(MEMBER, {"force-new-cluster": "true"}).notes[-1]
    with pytest.raises(CommandFailed, match="would remove all other members"):
        machine.run(plan.upgrade, NEW, locking=Locking.SKIPPED)


def test_upgrade_switches_nothing_before_the_lock_and_holds_it_until_the_member_is_healthy():
    planned = installed(*SERVERS).plan(plan.upgrade, NEW).steps
    kinds = [type(step) for step in planned]
    assert kinds[:2] == [steps.CopyRelease, steps.Lock] and kinds.count(steps.Lock) == 1
    assert planned[planned.index(steps.Unlock(awaits_health=True)) - 1] == steps.AwaitReady(
        "kvorum", True, "", OLD.path
    )


@pytest.mark.parametrize("force", [False, True], ids=["down", "forced"])
def test_member_that_is_down_or_forced_takes_no_lock(force):
    machine = installed(MEMBER)
    if not force:
        machine.stop("kvorum")
    changes = machine.run(plan.upgrade, NEW, locking=Locking.SKIPPED if force else Locking.REQUIRED)
    assert restarts(changes) == ["kvorum"] and not any(isinstance(step, steps.Lock) for step in changes.steps)


def test_only_the_current_and_the_previous_release_are_kept():
    machine = upgraded(GATEWAY)
    machine.put(f"{layout.RELEASES}/notes", "")
    machine.run(plan.upgrade, release("2.0.0"))
    assert machine.links[PREVIOUS] == NEW.path and machine.info(NEW.path) and not machine.info(OLD.path)
    assert machine.info(f"{layout.RELEASES}/notes")


def test_only_upgrade_goes_back_and_previous_then_stays():
    machine = upgraded(GATEWAY)
    with pytest.raises(CommandFailed, match=r"has release 1\.10\.0"):
        machine.install(GATEWAY)
    machine.run(plan.upgrade, OLD)
    assert machine.running[GATEWAY.unit][0] == machine.links[PREVIOUS] == OLD.path


@pytest.mark.parametrize("unused", [False, True])
@pytest.mark.parametrize(
    ("is_reported", "in_use", "error"),
    [
        (True, set(), ""),
        (True, {"novel"}, "cluster uses"),
        (True, None, "may be in use"),
        (False, set(), "may be in use"),
    ],
)
def test_going_back_is_rejected_if_a_missing_feature_is_or_may_be_in_use(is_reported, in_use, error, unused):
    machine = installed(MEMBER, BACKUP)
    machine.run(plan.upgrade, release("2.0.0", novel=is_reported))
    machine.cluster = RUNNING._replace(features_in_use=in_use)
    if error == "cluster uses" or (error and not unused):
        with pytest.raises(CommandFailed, match=f"{error}.*: novel"):
            machine.run(plan.upgrade, OLD, features_unused=unused)
    else:
        assert restarts(machine.run(plan.upgrade, OLD, features_unused=unused)) == ["kvorum", BACKUP.unit]
        assert machine.unlocked_stops == 0


@pytest.mark.parametrize(("role", "line"), [(MEMBER, "novel: 1"), (GATEWAY, "FLAGS=--novel")])
def test_going_back_is_rejected_if_a_setting_is_unknown(role, line):
    machine = upgraded(role)
    machine.put(role.settings_file, machine.text(role.settings_file) + line)
    with pytest.raises(CommandFailed, match="novel"):
        machine.run(plan.upgrade, OLD)


@each_server
def test_uninstall_removes_only_units_and_install_restores_them(role):
    machine = installed(*SERVERS)
    before = machine.copy()
    notes = "\n".join(machine.run(plan.uninstall, role).notes)
    assert all(path.startswith(layout.UNITS) for path in before.files.keys() - machine.files.keys())
    assert f"rm -r {role.settings_file}" in notes and ("member remove a1" in notes) == (role == MEMBER)
    assert not machine.unit(role.unit).is_in_use and role.unit not in restarts(machine.plan(plan.upgrade, NEW))
    machine.install(role, {})
    assert machine.state() == before.state()


def test_settings_prepared_before_the_first_installation_keep_the_defaults():
    machine = FakeMachine()
    machine.put(MEMBER.settings_file, "auto-compaction-retention: 1h\n")
    machine.install(MEMBER)
    expected = installed(MEMBER).settings(MEMBER) | {"auto-compaction-retention": "1h"}
    del expected["initial-retention"]
    assert machine.settings(MEMBER) == expected


def test_derived_defaults_follow_their_flags():
    machine = installed(PROXY)
    machine.install(PROXY, {"address": "10.0.0.21", "audit-log-path": ""})
    settings = machine.settings(PROXY)
    assert settings["metrics-addr"] == "http://10.0.0.21:23791" and "enable-log-rotation" not in settings
    machine.install(PROXY, {"audit-log-path": "/var/log/kvorum-proxy/a"})
    assert machine.settings(PROXY)["enable-log-rotation"] == "true"


def test_changed_proxy_must_serve_again():
    machine = installed(PROXY)
    for _ in range(2):
        assert fail_to_start(machine, plan.install, OLD, PROXY, {"join": "10.0.0.99"}, {}).must_serve


def test_upgrade_does_not_start_a_backup_that_has_exited():
    machine = installed(MEMBER, BACKUP)
    machine.stop(BACKUP.unit)
    assert restarts(machine.run(plan.upgrade, NEW)) == ["kvorum"] and machine.links[BACKUP.link] == NEW.path


def test_disabled_role_with_stale_settings_does_not_block_an_upgrade():
    machine = manual(MEMBER)
    machine.put(PROXY.settings_file, "FLAGS=--credentials=/deleted")
    assert "kvorum-proxy is disabled" in str(machine.run(plan.upgrade, NEW).notes)
    machine.install(PROXY, release=NEW)
    assert machine.settings(PROXY)["drain-period"] == "auto"


def test_adoption_does_not_silently_copy_a_key_that_another_tool_renews():
    machine = manual(PROXY)
    machine.put("/srv/tls.key", "key", "kvorum")
    machine.put(PROXY.settings_file, "FLAGS=--key-file=/srv/tls.key")
    with pytest.raises(CommandFailed, match="who cannot read /srv/tls"):
        machine.run(plan.upgrade, NEW)


def test_data_restored_into_the_members_directory_becomes_its_own():
    machine = installed(MEMBER)
    machine.put("/var/lib/kvorum/member", None, "root")
    machine.install(MEMBER)
    assert machine.can_access("kvorum", "/var/lib/kvorum/member/identity", "w")


def test_foreign_secret_is_rejected_wherever_it_is():
    machine = installed(MEMBER)
    machine.put("/etc/kvorum/new.pem", ClusterSecret.create(NOW_S).encode())
    with pytest.raises(CommandFailed, match="neither the installed cluster secret"):
        machine.install(MEMBER, {"cluster-secret": "/etc/kvorum/new.pem"})


def test_running_backup_is_encrypted_only_at_another_url():
    machine = installed(MEMBER)
    machine.install(BACKUP, {"to": FLAGS[BACKUP]["to"]})
    with pytest.raises(CommandFailed, match="another --to"):
        machine.install(BACKUP)


def test_new_access_key_drops_the_old_session_token():
    machine = installed(MEMBER)
    machine.install(BACKUP, {"to": "s3://b/p"}, environ={"AWS_ACCESS_KEY_ID": "a", "AWS_SESSION_TOKEN": "stale"})
    machine.install(BACKUP, {"to": "s3://b/p"}, environ={"AWS_ACCESS_KEY_ID": "b", "AZURE_CLIENT_SECRET": "stale"})
    assert "stale" not in machine.text(BACKUP.settings_file)


@pytest.mark.parametrize("target", [OLD, NEW, release("2.0.0")], ids=["back", "again", "forward"])
def test_upgrade_after_a_failed_one_starts_the_unit_and_keeps_the_last_good_release(target):
    machine = installed(MEMBER, BACKUP)
    for step in machine.plan(plan.upgrade, NEW).steps:
        if isinstance(step, steps.AwaitReady) and step.unit == BACKUP.unit:
            break
        machine.apply(step)
    machine.stop(BACKUP.unit)
    assert BACKUP.unit in restarts(machine.run(plan.upgrade, target))
    assert machine.links[PREVIOUS] == OLD.path and machine.info(OLD.path)


def test_renewed_copy_is_not_replaced_by_its_older_source():
    machine, flags = installed(PROXY), {"agent-ca-file": "/root/proxy0/ca.pem"}
    machine.install(PROXY, flags)
    machine.put(machine.settings(PROXY)["agent-ca-file"], "renewed", PROXY.user)
    with pytest.raises(CommandFailed, match="is older than"):
        machine.install(PROXY, flags)


def test_proxy_takes_rotated_credentials_but_not_those_of_another_cluster():
    machine = installed(PROXY)
    for secret in (SECRET, SECRET.rotated(NOW_S)):
        machine.put("/root/proxy0/ca.pem", ca_bundle(secret.client_cas))
        assert not restarts(machine.install(PROXY))
    machine.put("/root/proxy0/ca.pem", ca_bundle(ClusterSecret.create(NOW_S).client_cas))
    with pytest.raises(CommandFailed, match="shares no CA"):
        machine.install(PROXY)


def test_failed_flag_change_does_not_discredit_its_release():
    machine = upgraded(GATEWAY)
    machine.stop(fail_to_start(machine, plan.install, NEW, GATEWAY, {"retry-delay": "2s"}, {}).unit)
    machine.run(plan.upgrade, release("2.0.0"))
    assert machine.links[PREVIOUS] == NEW.path


def test_reinstalled_member_does_not_start_without_its_volume():
    machine = FakeMachine()
    machine.install(MEMBER, FLAGS[MEMBER] | {"data-dir": "/mnt/data"})
    machine.run(plan.uninstall, MEMBER)
    del machine.files["/mnt/data"]
    with pytest.raises(CommandFailed, match="mount it"):
        machine.install(MEMBER, {})


def test_file_that_a_unit_reads_through_a_group_keeps_its_owner():
    machine = installed(GATEWAY)
    machine.put(f"{GATEWAY.unit_file}.d/x.conf", "SupplementaryGroups=certificates")
    machine.put("/etc/kvorum/ca.pem", "", "certificates")
    machine.put(GATEWAY.settings_file, "FLAGS=--cacert=/etc/kvorum/ca.pem")
    machine.run(plan.upgrade, NEW)
    assert machine.files["/etc/kvorum/ca.pem"].owner == "certificates"
