"""What a command reports, and what its overrides permit."""

import json

import pytest

from kvorum.base.cli.commands import CommandFailed, parse_command_line
from kvorum.install import command, member_file, output, plan, server_file, steps
from kvorum.install.layout import BACKUP, GATEWAY, MEMBER, PROXY, SERVERS
from tests.kvorum.install.machine import NEW, OLD, FakeMachine, installed, release

PLAIN = {"address": "10.0.0.10", "join": "10.0.0.10,10.0.0.11,10.0.0.12"}


def planned(machine, words, *arguments):
    call = parse_command_line(command.ROOT, words.split())
    changes = command.changes_for(call, machine)
    getattr(plan, words.split()[0])(changes, *arguments)
    return changes


def only(kind, changes):
    return [step for step in changes.steps if isinstance(step, kind)]


@pytest.mark.parametrize(
    ("flag", "allows_plain_http", "optional"),
    [("", False, [False]), ("--without-mtls", True, [False]), ("--skip-lock", False, []), ("--force", False, [True])],
)
def test_each_override_covers_one_risk(flag, allows_plain_http, optional):
    machine = FakeMachine()
    if allows_plain_http:
        assert only(steps.Restart, planned(machine, f"install member {flag}", OLD, MEMBER, PLAIN, {}))
    else:
        with pytest.raises(CommandFailed, match="needs --cluster-secret"):
            planned(machine, f"install member {flag}", OLD, MEMBER, PLAIN, {})
    machine.install(MEMBER, PLAIN, without_mtls=True)
    machine.init_cluster()
    changes = planned(machine, f"install member {flag}", OLD, MEMBER, PLAIN | {"log-level": "warn"}, {})
    assert [step.is_optional for step in only(steps.Lock, changes)] == optional


@pytest.mark.parametrize(("flag", "optional"), [("", [False]), ("--force", [True]), ("--skip-lock", [])])
def test_overrides_mean_the_same_for_uninstall(flag, optional):
    changes = planned(installed(MEMBER), f"uninstall member {flag}", MEMBER)
    assert [step.is_optional for step in only(steps.Lock, changes)] == optional


def test_advice_names_the_last_good_release_and_not_the_link():
    machine = installed(MEMBER)
    machine.run(plan.upgrade, NEW)
    changes = machine.plan(plan.upgrade, release("2.0.0"))
    assert f"`{NEW.path}/bin/kvorum upgrade`" in str(changes.notes) and "previous" not in str(changes.notes)
    assert only(steps.Lock, changes)[0].good_release == only(steps.AwaitReady, changes)[0].good_release == NEW.path
    for target in (NEW, OLD):  # Neither staying nor going back suggests a further step back.
        changes = machine.plan(plan.upgrade, target)
        assert "go back" not in str(changes.notes) and not only(steps.AwaitReady, changes)[0].good_release


def test_move_to_other_ports_awaits_the_new_ones_and_names_the_backups_endpoints():
    changes = installed(MEMBER, BACKUP).install(MEMBER, {"address": "10.0.0.10:3379", "join": "10.0.0.10:3379"})
    assert str(only(steps.Lock, changes)[0].next_config.advertise_client_urls[0]) == "https://10.0.0.10:3379"
    assert "`kvorum install backup --endpoints=https://10.0.0.10:3379`" in str(changes.notes)


def test_changed_settings_are_listed_without_secrets():
    machine = installed(MEMBER, BACKUP)
    changes = machine.install(MEMBER, {"log-level": "warn", "memory-limit": "1GiB", "listen-metrics-urls": ""})
    assert output.introduction(changes, dry_run=False).splitlines() == [
        "Changed settings:",
        "  member listen-metrics-urls: removed (was http://10.0.0.10:2381)",
        "  member log-level: warn",
        "  member memory-limit: 1GiB (was 4096MiB)",
        "Steps:",
    ]
    for key in ("hunter2", "hunter3"):
        changes = machine.install(
            BACKUP, {"to": "s3://b/p", "user": f"a:{key}"}, environ={"AWS_SECRET_ACCESS_KEY": key}
        )
        assert {"user", "AWS_SECRET_ACCESS_KEY"} <= {change.name for change in changes.settings}
        assert "hunter" not in output.as_json(changes, dry_run=False) + output.introduction(changes, dry_run=False)


@pytest.mark.parametrize("role", SERVERS, ids=lambda role: role.name)
def test_json_shows_whether_anything_changed(role):
    machine = installed(MEMBER) if role == BACKUP else FakeMachine()
    runs = [
        machine.install(role),
        machine.install(role),
        machine.run(plan.upgrade, NEW),
        machine.run(plan.upgrade, NEW),
    ]
    results = [json.loads(output.as_json(changes, dry_run=False)) for changes in runs]
    assert [result["changed"] for result in results] == [True, False, True, False]
    assert [bool(result["settings"]) for result in results] == [True, False, False, False]


@pytest.mark.parametrize("has_recorded_settings", [True, False])
@pytest.mark.parametrize(
    ("role", "names"),
    [
        (MEMBER, ["audit-log-path", "listen-metrics-urls"]),
        (PROXY, ["audit-log-path", "metrics-addr"]),
        (GATEWAY, ["metrics-addr"]),
        (BACKUP, ["listen-metrics"]),
    ],
)
def test_settings_that_a_template_omits_are_reported(role, names, has_recorded_settings):
    machine = installed(MEMBER, role)
    values = {name: value for name, value in machine.settings(role).items() if name not in names and "rot" not in name}
    machine.put(
        role.settings_file, member_file.edit(b"", values) if role == MEMBER else server_file.edit(role, "", values)
    )
    if not has_recorded_settings:
        record = json.loads(machine.text(role.record_file))
        del record["settings"]
        machine.put(role.record_file, json.dumps(record), "root")
    for changes in (machine.plan(plan.upgrade, NEW), machine.install(role, {})):
        (warning,) = json.loads(output.as_json(changes, dry_run=False))["warnings"]
        assert all(name in warning for name in names)
    assert "Warning" not in str(machine.install(role, {}).notes)
