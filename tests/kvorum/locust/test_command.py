"""`kvorumctl loadtest` up to the start of locust."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum.base.cli.commands import find_subcommand
from kvorum.base.cli.main import run
from kvorum.ctl.commands import ROOT
from kvorum.ctl.subcommands.load import loadtest
from kvorum.locust import catalog
from tests.kvorum.locust.runs import EXAMPLE

pytestmark = pytest.mark.live

MANUAL = (EXAMPLE.parents[1] / "load-testing.md").read_text()


class Executed(Exception):
    pass


@pytest.fixture
def locust_start(monkeypatch):
    """A function that returns locust's arguments and environment for a command line."""

    def execve(_path, arguments, environment):
        raise Executed(arguments, environment)

    def start(line):
        with pytest.raises(Executed) as executed:
            run(ROOT, line.split())
        return executed.value.args

    monkeypatch.setattr(os, "execve", execve)
    return start


def test_listing_and_manual_name_every_scenario_in_the_package(capsys):
    assert run(ROOT, ["loadtest"]) == 0
    listed = re.findall(r"^  (\w+)", capsys.readouterr().out, re.MULTILINE)
    assert listed == sorted(path.stem for path in Path(catalog.__file__).parent.glob("scenarios/[a-z]*.py"))
    assert all(f"| `{name}` |" in MANUAL for name in listed)


def test_command_leaves_the_abbreviations_of_other_commands_unchanged():
    others = ROOT._replace(commands=tuple(command for command in ROOT.commands if command.name != "loadtest"))
    for word in {command.name[:length] for command in others.commands for length in range(1, 20)}:
        assert find_subcommand(ROOT, word) == find_subcommand(others, word)
    assert [find_subcommand(ROOT, word).name for word in ("lo", "loa")] == ["lock", "loadtest"]


def test_manual_shows_the_example_that_the_tests_run():
    assert f"```python\n{EXAMPLE.read_text()}```" in MANUAL


def test_scenario_help_lists_its_options(capsys):
    assert run(ROOT, ["loadtest", "fleet", "--help"]) == 0
    assert {"--storm-interval", "--max-p99", "--fail-on-retry"} <= set(capsys.readouterr().out.split())


def test_unknown_options_are_passed_to_locust_in_order(locust_start):
    arguments, _ = locust_start("--endpoints=a:1 loadtest fleet --keys 3 --users 7 -r 2 --duration=1m --processes=2")
    assert arguments[-5:] == ["--keys", "3", "-r", "2", "--processes=2"]
    assert {"--host=a:1", "--users=7", "--run-time=60s", f"--prefix={catalog.DEFAULT_PREFIX}"} <= set(arguments)


@pytest.mark.parametrize("option", ["-f a.py,b.py", "-fa.py --locustfile b.py", "--locustfile=a.py -f=b.py"])
def test_further_locustfiles_are_added_to_the_scenario(option, locust_start):
    arguments, _ = locust_start(f"loadtest fleet --keys 3 {option} --figures x -r 2")
    assert arguments[arguments.index("-f") + 1].endswith("fleet.py,a.py,b.py")
    assert arguments[-6:] == ["--keys", "3", "--figures", "x", "-r", "2"]


def test_search_starts_users_at_the_full_rate_whatever_its_first_step(locust_start):
    arguments, _ = locust_start("loadtest --find-max fleet --users=2 --max-users=50")
    assert {"--find-max", "--max-users=50", "--spawn-rate=100"} <= set(arguments)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    return tmp_path


@pytest.mark.parametrize("source", ["locust.conf", ".locust.conf", "pyproject.toml", "other.conf", "variables"])
def test_locusts_configuration_replaces_defaults_and_yields_to_flags(source, folder, locust_start, monkeypatch):
    values = {"users": "3", "run-time": "4s", "host": "a:1", "html": "mine.html"}
    lines = [f'{name} = "{value}"' for name, value in values.items()]
    (folder / source).write_text("\r\n".join(["[tool.locust]", *lines]))
    for name, value in values.items() if source == "variables" else ():
        monkeypatch.setenv(f"LOCUST_{name.upper().replace('-', '_')}", value)
    line = "loadtest fleet" + " --config other.conf" * (source == "other.conf")
    arguments, _ = locust_start(line)
    assert {"--spawn-rate=3", "--html=mine.html"} <= set(arguments)
    assert not [one for one in arguments if one.startswith(("--users", "--run-time", "--host"))]
    arguments, _ = locust_start(f"--endpoints=b:1 {line} --users=20 --duration=0 --html=b.html")
    assert {"--host=b:1", "--users=20", "--run-time=0", "--html=b.html"} <= set(arguments)


@pytest.mark.parametrize(
    ("text", "flags", "present", "absent"),
    [
        ("max-p99=1s\nprefix=p/\nspawn-rate=1", "", "--users=20", ("--max-p99", "--prefix", "--spawn-rate")),
        ("headless=false", "", "--web-host=127.0.0.1", "--headless"),
        ("headless=true", "--web", "--headful", "--headless"),
        ("master=true", "", "--headless", "--master-bind"),
        ("master=false", "", "--master-bind-host=127.0.0.1", "--worker"),
        ("", "--master-bind-host=0.0.0.0", "--headless", "--master-bind-port"),
        ("", "--master-bind-port=5557", "--headless", "--master-bind-host"),
        ("master-bind-port=6000", "", "--master-bind-host=127.0.0.1", "--master-bind-port"),
        ("master-host=a", "", "--master-bind-host=127.0.0.1", "--worker"),
        ("host=https://shop.example", "", "--host=127.0.0.1:2379", "--worker"),
        ("worker", "", "--worker", "--users"),
    ],
)
def test_configuration_file_sets_limits_and_modes(text, flags, present, absent, folder, locust_start):
    (folder / "locust.conf").write_text(text)
    arguments, _ = locust_start(f"loadtest fleet {flags}")
    assert present in arguments and not [one for one in arguments if one.startswith(absent)]


@pytest.mark.parametrize("content", [b"users=x", b"users=0", *map("users=3".encode, ("utf-16", "utf-8-sig"))])
def test_invalid_configuration_file_is_rejected(content, folder, capsys, locust_start):
    (folder / "locust.conf").write_bytes(content)
    assert run(ROOT, ["loadtest", "fleet"]) == 128
    assert "locust's configuration" in capsys.readouterr().err


def test_credentials_reach_locust_only_in_the_environment(locust_start, monkeypatch):
    monkeypatch.setenv("ETCDCTL_CACERT", "ca.pem")
    arguments, environment = locust_start("--user=a:secret loadtest fleet --keyspace=k --keyspace-user b:secret2")
    assert "secret" not in str(arguments)
    assert {name: value for name, value in environment.items() if "CTL_" in name} == {
        "KVORUMCTL_CACERT": "ca.pem",
        "KVORUMCTL_USER": "a",
        "KVORUMCTL_PASSWORD": "secret",
        "KVORUMCTL_KEYSPACE": "k",
        "KVORUMCTL_KEYSPACE_USER": "b:secret2",
    }


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("nothing", 'unknown scenario "nothing"'),
        ("missing.py", "missing.py: no such file"),
        ("--processes 2 fleet", "the scenario must come before --processes"),
        ("fleet -f", "expected one argument"),
        ("fleet --prefix=", "--prefix must not be empty"),
        ("fleet --users=0", "--users must be at least 1"),
        ("fleet --duration=500ms", "whole number of seconds"),
        ("fleet --html=/does/not/exist/report.html", "cannot write the report"),
        (f"fleet --html={EXAMPLE}/report.html", "cannot write the report"),
        ("fleet --worker --users=5", "--users is an option of the master"),
    ],
)
def test_invalid_arguments_are_rejected_before_locust_starts(line, error, capsys, locust_start):
    assert run(ROOT, ["loadtest", *line.split()]) == 128
    assert error in capsys.readouterr().err


@pytest.mark.parametrize("value", [-0.1, 1.5, float("nan")])
def test_scenario_option_outside_its_limits_is_rejected(value):
    values = {option.name.replace("-", "_"): option.default for option in catalog.MIXED_KV.options}
    catalog.MIXED_KV.validate(values)
    with pytest.raises(ValueError, match="--read-ratio must be at least 0 and at most 1"):
        catalog.MIXED_KV.validate(values | {"read_ratio": value})


@pytest.mark.parametrize(
    ("spec", "name"),
    [
        (catalog.WATCH_FAN_OUT, "writers"),
        (catalog.WATCH_FAN_OUT, "watches"),
        (catalog.KUBERNETES_MIX, "informers"),
        (catalog.LEASE_KEEP_ALIVE, "ttl"),
    ],
)
def test_scenario_option_accepts_zero(spec, name):
    spec.validate({option.name.replace("-", "_"): option.default for option in spec.options} | {name: 0})


def test_command_without_locust_names_the_extra(monkeypatch, capsys):
    monkeypatch.setattr(loadtest, "find_spec", lambda _: None)
    assert run(ROOT, ["loadtest", "fleet"]) == 1
    assert "pip install './kvorum[loadtest]'" in capsys.readouterr().err


def test_other_commands_import_no_load_test_and_user_without_locust_names_the_extra():
    program = (
        "import sys, kvorum.ctl.command, kvorum.ctl.session\n"
        "assert not [name for name in sys.modules if 'locust' in name or 'loadtest' in name]\n"
        "sys.modules['locust'] = sys.modules['gevent'] = None\n"
        "from kvorum.locust import User"
    )
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert result.stderr.endswith("pip install './kvorum[loadtest]'\n")
