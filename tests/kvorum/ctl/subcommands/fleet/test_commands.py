"""`kvorumctl render`, `register` and `rollout status` against real servers."""

import json
import signal
import subprocess
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from tests.commands import kvorumctl_command
from tests.kvorum.ctl.in_process import ctl
from tests.servers import start_etcd, start_in_process, start_kvorum
from tests.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.live

TEMPLATE = "--template=app.j2:app.conf"


@pytest.fixture
def member():
    with start_in_process({"bcrypt-cost": "4"}) as server:
        yield server


@pytest.fixture
def home(tmp_path, monkeypatch):
    home = tmp_path / "agent"
    home.mkdir()
    monkeypatch.chdir(home)
    (home / "app.j2").write_text("mode {{ keys['/c/mode'] }}\n")
    return home


@pytest.fixture
def start(home):
    """Starts a command, which appends its output to `log`."""

    def start(server, *arguments):
        output = stack.enter_context((home / "log").open("ab"))
        # A shell cannot trap a signal that it has inherited as ignored.
        command = ["env", "--default-signal", *kvorumctl_command(server, ""), *arguments]
        process = subprocess.Popen(command, stdout=output, stderr=output)
        stack.callback(process.wait)
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        yield start


def wait_for_text(path, text):
    wait_for(lambda: path.exists() and text in path.read_text())


def test_once_and_dry_run_serve_scripts(member, home):
    assert "has no keys" in ctl(member, f"render /c/ {TEMPLATE} --dry-run").errors
    ctl(member, "put /c/mode fast")
    diff = f"--- /dev/null\n+++ {home}/app.conf\n@@ -0,0 +1 @@\n+mode fast\n"
    assert ctl(member, f"render /c/ {TEMPLATE} --dry-run")[:2] == (0, diff)
    assert [path.name for path in home.iterdir()] == ["app.j2"]
    assert ctl(member, f"render /c/ {TEMPLATE} --once --reload='cp app.conf reloaded'").status == 0
    assert (home / "reloaded").read_text() == "mode fast\n"
    assert ctl(member, f"render /c/ {TEMPLATE} --dry-run") == (0, "", "No changes\n")
    ctl(member, "put /c/mode slow")
    failed = ctl(member, f"render /c/ {TEMPLATE} --once --check='grep fast {{}}'")
    assert (failed.status, (home / "app.conf").read_text()) == (1, "mode fast\n")
    assert ctl(member, "render /c/ --to=tree --once").status == 0
    ctl(member, "del /c/mode")
    assert (ctl(member, "render /c/ --to=tree --once").status, (home / "tree/mode").read_text()) == (1, "slow")
    assert ctl(member, "render /c/ --to=tree --once --allow-empty").status == 0
    assert not list((home / "tree").iterdir())


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("render --to=x", "one or more prefixes"),
        ("render '' --to=x", "empty"),
        ("render /c/ /c/a/ --to=x", "already includes"),
        ("render /c/", "either --template"),
        ("render /c/ --template=app.j2", "TEMPLATE:FILE"),
        ("render /c/ --template=app.j2:app.j2", "also a template"),
        (f"render /c/ {TEMPLATE} {TEMPLATE}", "of another one"),
        ("render /c/ --template=none.j2:x", "no such template"),
        ("render /c/ --to=x --mode=rw", "octal"),
        ("render /c/ --to=x --owner=no-such-user", "no user or group"),
        ("render /c/ --to=x --once --report", "keeps running"),
        ("render /c/ --to=x --agent=a", "needs --report"),
        ("render /c/ --to=x --check=", "empty"),
        ("render /c/ --to=x --timeout=0s", "positive"),
        ("render / --to=x --report", "would cause another"),
        ("register web a", "SERVICE INSTANCE ADDRESS"),
        ("register web a 'b; c'", "no space"),
        ("register web a b --metadata={", "JSON"),
        ("register web a b --interval=1s", "needs --check"),
        ("rollout status", "PREFIX"),
    ],
)
def test_mistake_fails_before_any_call(home, line, cause):
    result = ctl(SimpleNamespace(address="127.0.0.1:1"), line)
    assert result.status == 128 and cause in result.errors


def rollout(server, flags=""):
    result = ctl(server, f"rollout status /c/ -w json {flags}")
    fields = json.loads(result.out)
    assert result.status == (0 if fields["arrived"] else 1)
    return fields


@pytest.mark.slow
def test_renderer_follows_changes_survives_an_outage_and_starts_during_one(home, start):
    arguments = ("render", "/c/", TEMPLATE, "--delay=0s", "--cache=cache", "--reload=cat app.conf >> reloads")
    with start_kvorum() as member:
        ctl(member, "put /c/mode one")
        renderer = start(member, *arguments, "--check=! grep bad {}")
        wait_for_text(home / "reloads", "one")
        ctl(member, "put /c/mode bad")
        wait_for_text(home / "log", "exited with 1: mode bad")
        ctl(member, "put /c/mode two")
        wait_for_text(home / "reloads", "two")
        member.stop()
        renderer.terminate()
        assert renderer.wait(DEADLINE_S) == 0
        (home / "app.conf").unlink()
        start(member, "--command-timeout=1s", *arguments)
        wait_for_text(home / "reloads", "two\nmode two")
        member.start()
        ctl(member, "put /c/mode three")
        wait_for_text(home / "reloads", "three")
    assert (home / "reloads").read_text().split()[1::2] == ["one", "two", "two", "three"]


@pytest.mark.full
@pytest.mark.parametrize("start_server", [start_kvorum, start_etcd])
def test_rollout_names_a_failed_agent_and_arrives_after_the_fix(home, start, start_server):
    with start_server() as server:
        ctl(server, "put /c/mode bad")
        assert not rollout(server)["arrived"]
        start(server, "render", "/c/", "--to=tree", "--report", "--agent=good")
        start(server, "render", "/c/", TEMPLATE, "--report", "--agent=strict", "--check=! grep bad {}")
        wait_for(lambda: rollout(server)["agents"] == 2)
        expected = "1 of 2 agents are current; 1 failed\n  strict: ! grep bad exited with 1: mode bad\n"
        assert ctl(server, "rollout status /c/")[:2] == (1, expected)
        ctl(server, "put /c/mode good")
        assert rollout(server, "--wait=1m --expect=2")["arrived"]
        assert (home / "app.conf").read_text() == "mode good\n"
        assert not rollout(server, "--expect=3")["arrived"]


@pytest.mark.full
def test_revoked_permission_keeps_the_files_and_a_denied_report_delays_nothing(member, home, start):
    for line in (
        *("user add root:secret", "user grant-role root root", "user add ann:own", "role add agent"),
        *(
            "role grant-permission agent read /c/ --prefix",
            "user grant-role ann agent",
            "put /c/mode one",
            "auth enable",
        ),
    ):
        assert ctl(member, line).status == 0
    start(member, "--user=ann:own", "render", "/c/", TEMPLATE, "--report", "--delay=0s")
    wait_for_text(home / "log", 'cannot write the report "/agents/ann/render/')
    ctl(member, "--user=root:secret user revoke-role ann agent")
    ctl(member, "--user=root:secret put /c/mode two")
    wait_for_text(home / "log", 'cannot read "/c/"')
    assert (home / "app.conf").read_text() == "mode one\n"
    ctl(member, "--user=root:secret user grant-role ann agent")
    wait_for_text(home / "app.conf", "two")
    assert "permission denied" in ctl(member, "--user=ann:own register web ann 10.0.0.1:80").errors


@pytest.mark.slow
def test_instance_is_registered_while_its_check_passes_and_its_program_runs(member, home, start):
    program = "trap 'echo hup' HUP; trap 'exit 7' TERM; echo up; while :; do sleep 0.05; done"
    flags = ("--check=test -e healthy", "--interval=50ms", '--metadata={"zone": "a"}')
    command = start(member, "register", "web", "one", "10.0.0.1:80", *flags, "--", "sh", "-c", program)
    with member.client() as db:
        instances = db.service("web").instances
        wait_for_text(home / "log", "is not registered, because test -e healthy exited with 1")
        assert not instances()
        for _ in range(2):
            (home / "healthy").touch()
            wait_for(instances)
            assert (instances()["one"].address, instances()["one"].metadata) == ("10.0.0.1:80", {"zone": "a"})
            db.revoke_lease(db.get("web/one").lease)
            wait_for(instances)
            (home / "healthy").unlink()
            wait_for(lambda: not instances())
        (home / "healthy").touch()
        wait_for(instances)
        wait_for_text(home / "log", "up\n")
        command.send_signal(signal.SIGHUP)
        wait_for_text(home / "log", "hup\n")
        command.terminate()
        assert command.wait(DEADLINE_S) == 7 and not instances()
    assert ctl(member, "register web one 10.0.0.1:80 -- /no/such/program").status == 127
    assert ctl(member, "register web one 10.0.0.1:80 -- sh -c 'kill $$'").status == 128 + signal.SIGTERM
