"""No command ignores --keyspace or its variables. Each is run for a keyspace that does not exist."""

import pytest

from kvorum.ctl.v2 import commands as v2_commands
from kvorum.ctl.v2 import main as v2_main
from tests.kvorum.ctl.command_paths import all_command_paths
from tests.kvorum.ctl.in_process import ctl
from tests.servers import start_in_process

COMMANDS = {" ".join(command.name for command in path[1:]): path[-1] for path in all_command_paths() if path[-1].run}

NO_DATA = {"certificate check", "version", "options", "completion", "snapshot status", "snapshot restore"}
"""They describe the program, or name the command to use instead."""

TESTED_WITH_THEIR_DATA = {"audit", "backup list", "backup verify", "backup export", "loadtest", "replica follow"}
"""The flag selects from files, goes to another process, or names the keyspace to create."""

ARGUMENTS = {
    "get": "k",
    "put": "k v",
    "del": "k",
    "watch": "k",
    "revert": "k --to-revision=1 --yes",
    "member add": "m --peer-urls=http://127.0.0.1:1",
    "member update": "1 --peer-urls=http://127.0.0.1:1",
    "user add": "u:password",
    "user passwd": "u --interactive=false",
    "role grant-permission": "r read k",
    "role revoke-permission": "r k",
    "lock": "k",
    "elect": "k v",
    "downgrade validate": "3.6",
    "downgrade enable": "3.6",
    "make-mirror": "{address}",
    "backup follow": "--to=backup",
    "replica cutover": "--source={address}",
    "replica abort": "--source={address}",
    "replica promote": "--force --yes",
    "replica retire": "--yes",
    "keyspace move": "other --to={address}",
    "migrate": "--source=http://{address} --into=v3",
    "cluster apply": "-f users.yaml",
    "render": "k --to=files --once",
    "register": "web one 10.0.0.1:80",
    "tree": "",
    "du": "",
    "client show": "127.0.0.1",
    "secret issue": "cluster.pem root --out=root",
}
"""The other commands get "1" for each argument."""

ONLY_WARN = {name for name in COMMANDS if name.startswith(("keyspace ", "secret create", "secret rotate"))}


@pytest.fixture(scope="module")
def server():
    with start_in_process({"enable-v2": "true"}) as server:
        yield server


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch, server):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "users.yaml").write_text("users: {alice: {}}")
    assert ctl(server, "secret create cluster.pem").status == 0


@pytest.mark.parametrize("variable", ["", "KVORUMCTL_KEYSPACE"])
@pytest.mark.parametrize("name", sorted(COMMANDS.keys() - NO_DATA - TESTED_WITH_THEIR_DATA))
def test_no_command_ignores_the_keyspace(server, monkeypatch, name, variable):
    arguments = ARGUMENTS.get(name, "1 " * len(COMMANDS[name].arguments.split())).format(address=server.address)
    if variable:
        monkeypatch.setenv(variable, "missing")
    if name == "replica cutover":  # it inspects a standard input that is no terminal
        monkeypatch.setattr("tests.kvorum.ctl.in_process._Input.isatty", lambda _input: True)
    result = ctl(server, f"{'' if variable else '--keyspace=missing'} {name} {arguments}", lambda: "\n")
    if name == "client list":
        assert "0 of 0 matching" in result.out
    elif variable and name in ONLY_WARN:
        assert f"Warning: the variable {variable} is ignored" in result.errors
    else:
        assert result.status and ('keyspace "missing"' in result.errors or "omit --keyspace" in result.errors), result


@pytest.mark.parametrize("source", ["--keyspace=shop", "--keyspace=", "KVORUMCTL_KEYSPACE", "ETCDCTL_KEYSPACE"])
@pytest.mark.parametrize("kind", ["", "--no-common-name", "--host=a", "--host=a --proxy", "--tenant=other"])
def test_secret_issue_with_a_keyspace_writes_no_certificate(server, monkeypatch, tmp_path, source, kind):
    if source.isupper():
        monkeypatch.setenv(source, "shop")
    result = ctl(server, f"{'' if source.isupper() else source} secret issue cluster.pem root --out=root {kind}")
    assert result.status == 128 and "only --tenant" in result.errors
    assert source in result.errors or not source.isupper()
    assert not (tmp_path / "root").exists()


@pytest.mark.slow
def test_script_for_one_keyspace_can_still_manage_it(server, monkeypatch):
    assert ctl(server, "--keyspace=shop keyspace create shop --auto-compaction-retention=1h")[::2] == (0, "")
    monkeypatch.setenv("KVORUMCTL_KEYSPACE", "shop")
    for line in ("keyspace list", "keyspace status shop", "secret rotate --force cluster.pem", "put k v", "version"):
        assert ctl(server, line).status == 0, line


def test_v2_command_warns_about_the_variable(server, monkeypatch, capsys):
    monkeypatch.setenv("ETCDCTL_KEYSPACE", "shop")
    v2_main.run(v2_commands.ROOT, [f"--endpoints=http://{server.address}", "--no-sync", "get", "k"])
    assert "ETCDCTL_KEYSPACE is ignored" in capsys.readouterr().err
