"""The agent's file, and the plans that install, change, upgrade and remove its units."""

import re
from pathlib import Path

import pytest

from kvorum.base.cli.commands import CommandFailed
from kvorum.install import agent, agent_file, plan
from kvorum.install.layout import AGENT, UNITS
from tests.kvorum.install.machine import NEW, OLD, FakeMachine, restarts, visible

FILE = re.search(r"```yaml\n(# agent.yaml.*?)```", (Path(__file__).parents[3] / "docs/agents.md").read_text(), re.S)[1]
RENDERER = "kvorum-agent-render-app"
REGISTRATION = "kvorum-agent-register-web"


class AgentMachine(FakeMachine):
    def __init__(self):
        super().__init__()
        self.users |= {"app", "other"}
        self.put("/etc/app", None, "app")
        for name in ("app.conf.j2", "agent-7/ca.pem", "agent-7/agent-7.pem", "agent-7/agent-7.key"):
            self.put(f"/etc/app/{name}", name)

    def start(self, unit):
        loaded = self.loaded[f"{UNITS}/{unit}.service"]
        inputs = (self.link_target(AGENT.link), loaded, self.read(agent.VARIABLES_FILE))
        self.running[unit] = ("",) if unit == AGENT.unit else inputs

    def install_agent(self, text=FILE):
        self.put("/root/agent.yaml", text)
        return self.run(plan.install_agent, OLD, "/root/agent.yaml")


@pytest.fixture
def machine():
    machine = AgentMachine()
    machine.install_agent()
    return machine


def test_each_entry_runs_as_the_user_and_a_repeat_changes_nothing(machine):
    assert set(machine.running) == {AGENT.unit, RENDERER, REGISTRATION} and machine.enabled == {AGENT.unit}
    unit = machine.text(f"{UNITS}/{RENDERER}.service")
    assert "User=app\n" in unit and '"--cache=/var/cache/kvorum-agent/app" "--" "/config/"\n' in unit
    assert not machine.install_agent().steps
    assert not machine.run(plan.install_agent, OLD, "").steps


@pytest.mark.parametrize(
    ("old", "new", "restarted"),
    [
        ("# agent.yaml", "# a comment", []),
        ("10.0.0.1:80", "10.0.0.1:81", [REGISTRATION]),
        ("report: true", "splay: 1m", [RENDERER]),
        ("23790", "2379", [RENDERER, REGISTRATION]),
    ],
)
def test_only_changed_entries_restart(machine, old, new, restarted):
    assert restarts(machine.install_agent(FILE.replace(old, new))) == restarted


def test_edited_template_restarts_its_renderer(machine):
    machine.put("/etc/app/app.conf.j2", "edited")
    assert restarts(machine.install_agent()) == [RENDERER]
    machine.put("/etc/app/app.conf.j2", "edited\n{% if %}")
    with pytest.raises(CommandFailed, match="j2, line 2"):
        machine.install_agent()


@pytest.mark.parametrize("goes_back", [False, True])
def test_interrupted_change_is_completed_or_undone_by_the_next_run(machine, goes_back):
    changed = FILE.replace("23790", "2379").replace("  web:", "  shop:")
    final = FILE if goes_back else changed
    expected = machine.copy()
    expected.install_agent(final)
    machine.put("/root/agent.yaml", changed)
    for step in machine.plan(plan.install_agent, OLD, "/root/agent.yaml").steps:
        machine.apply(step)
        interrupted = machine.copy()
        interrupted.install_agent(final)
        assert interrupted.state() == expected.state(), step


def test_password_is_private_and_systemd_expands_nothing_in_a_command(machine):
    text = FILE.replace("app -t {}", """'echo "$HOME" 5% \\'""") + "user: agent:hunter2\n"
    changes = machine.install_agent(text)
    assert r'"--check=echo \"$$HOME\" 5%% \\"' in machine.text(f"{UNITS}/{RENDERER}.service")
    holders = {
        path: file.owner
        for path, file in machine.files.items()
        if b"hunter2" in (file.content or b"") and not path.startswith("/root/")
    }
    assert holders == {AGENT.settings_file: "root", agent.VARIABLES_FILE: "root"}
    assert "hunter2" not in str(visible(changes))


def test_upgrade_restarts_the_entries_unless_the_agent_is_stopped(machine):
    stopped = machine.copy()
    stopped.running.clear()
    assert not restarts(stopped.run(plan.upgrade, NEW))
    assert restarts(machine.run(plan.upgrade, NEW)) == [RENDERER, REGISTRATION]
    assert machine.running[RENDERER][0] == NEW.path
    assert not machine.run(plan.upgrade, NEW).steps


def test_uninstall_removes_every_unit(machine):
    machine.run(plan.uninstall, AGENT)
    assert not (machine.running or machine.enabled or machine.loaded.keys() - {UNITS})
    assert not visible(machine.run(plan.uninstall, AGENT))


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ("run-as: app", "", "run-as needs a value"),
        ("run-as: app", "run-as: nobody2", "no user nobody2"),
        ("run-as: app", "run-as: other", "other cannot read /etc/app/agent-7/ca.pem"),
        ("run-as: app", "run-as: app\nuser: app", "needs a password"),
        ("run-as: app", "run-as: app\nrun-as: root", "appears twice"),
        (":/etc/app/app.conf", ":/etc/app.conf", "app cannot write /etc"),
        (":/etc/app/app.conf", ":app.conf", "absolute path"),
        ("app.conf.j2", "other.j2", "does not exist"),
        ("key: /etc/app/agent-7/agent-7.key", "", "--cert and --key"),
        ("report: true", "once: true", "render: app: unknown key 'once'"),
        ("report: true", "splay: 5", "missing unit"),
        ("report: true", "to: /etc/app/keys", "either"),
        ("report: true", "cache:", "cache needs a value"),
        ("instance: agent-7", "instance: [a, b]", "register: web: instance takes text"),
        ("instance: agent-7", "instance: a\n    program: app --port=80", "list of words"),
        ("  web:", "  ../web:", "unit's name"),
    ],
)
def test_mistake_is_rejected(old, new, error):
    with pytest.raises(CommandFailed, match=error):
        AgentMachine().install_agent(FILE.replace(old, new))


def test_values_stay_text():
    (entry, _) = agent_file.parse(FILE.replace("report: true", "mode: 0640").encode(), "file").entries
    assert entry.flags["mode"] == "0640"
