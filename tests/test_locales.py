"""Commands read and write the same bytes in every locale, as Go programs do."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import closing

import pytest

from kvorum import Client
from loadtest.harness.launcher import Kind, Server
from loadtest.harness.replicas import tool_path
from tests.servers import COMMON_FLAGS, start_kvorum, start_proxy
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.real_exec]

UTF8 = "städte€".encode()
"""EUC-JP cannot decode one of these bytes, which Python's codec then cannot encode."""
LATIN1 = "städte".encode("latin-1")

LOCALES = {
    "Latin-1": ("de_DE", "ISO-8859-1"),
    "EUC-JP": ("ja_JP", "EUC-JP"),
    "UTF-8": ("de_DE", "UTF-8"),
}
VARIABLES = {
    "C": {"LC_ALL": "C"},
    "C without Python's UTF-8 mode": {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"},
    "PYTHONIOENCODING": {"LC_ALL": "C", "PYTHONIOENCODING": "latin-1"},
}


@pytest.fixture(scope="module", params=[*LOCALES, *VARIABLES])
def locale(request, tmp_path_factory):
    """The variables that select a locale, which is compiled from the system's sources."""
    if request.param in VARIABLES:
        return VARIABLES[request.param]
    (source, charset), directory = LOCALES[request.param], tmp_path_factory.mktemp("locales")
    command = ["localedef", "-i", source, "-f", charset, directory / "test"]
    if not shutil.which("localedef") or subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip("needs localedef and the locales' sources (Debian: locales)")
    variables = {"LOCPATH": str(directory), "LC_ALL": "test"}
    assert subprocess.check_output(["locale", "charmap"], env=os.environ | variables, text=True).strip() == charset
    return variables


@pytest.fixture(scope="module")
def member():
    with start_kvorum({"enable-v2": "true"}) as member:
        yield member


@pytest.fixture
def run(locale, member):
    def run(*arguments, tool="kvorumctl", stdin=b"", status=0, **variables):
        """Returns the bytes of stdout and stderr."""
        endpoints = {"ETCDCTL_ENDPOINTS": f"http://{member.address}"} if tool == "kvorumctl" else {}
        environment = os.environ | locale | endpoints | variables
        command = [tool_path(tool), *arguments]
        result = subprocess.run(command, input=stdin, env=environment, capture_output=True, timeout=DEADLINE_S)
        assert result.returncode == status, result.stderr
        return result.stdout + result.stderr

    return run


@pytest.mark.rotating
@pytest.mark.parametrize("data", [UTF8, LATIN1], ids=["UTF-8", "Latin-1"])
def test_arguments_variables_and_input_keep_their_bytes(run, member, data):
    with member.client() as db:
        db.delete(prefix="")
        run("put", data, data)
        run("put", b"stdin", stdin=data)
        run("txn", stdin=b"\nput txn " + data + b"\n\n\n")
        assert {item.key: item.value for item in db.scan(prefix="")} == dict.fromkeys((data, b"stdin", b"txn"), data)
        assert run("get", data) == data + b"\n" + data + b"\n"
        stop = ("sh", "-c", 'printf "|%s" "$0"; kill $PPID', data)
        revision = f"--rev={db.get(data).mod_revision}"
        assert run("watch", revision, "--", *stop, ETCDCTL_WATCH_KEY=data, status=-15).endswith(b"|" + data)
    program = ("sh", "-c", 'printf "%s|%s|%s" "${ETCD_LOCK_KEY%/*}" "$0" "$OWN$PYTHONUTF8"', data)
    assert run("lock", data, "--", *program, OWN=data, PYTHONUTF8="") == b"|".join([data] * 3)


@pytest.mark.rotating
def test_names_and_messages_are_utf8(run, member):
    run("user", "add", UTF8 + b":" + UTF8)
    assert UTF8 in run("user", "list")
    run("user", "delete", UTF8)
    assert b"must be UTF-8" in run("role", "add", LATIN1, status=128)
    for tool, arguments in (("kvorumctl", []), ("kvorumutl", []), ("kvorum", ["install"])):
        assert UTF8 in run(*arguments, UTF8, tool=tool, status=1)


@pytest.mark.rotating
def test_v2_keys_keep_their_bytes(run):
    run("set", UTF8, UTF8, ETCDCTL_API="2")
    assert run("get", UTF8, ETCDCTL_API="2") == UTF8 + b"\n"
    node = json.loads(run("--output=json", "get", UTF8, ETCDCTL_API="2"))["node"]
    assert (node["key"].encode(), node["value"].encode()) == (b"/" + UTF8, UTF8)


@pytest.mark.rotating
def test_restored_member_has_the_name_and_directory_of_its_flags(run, locale, tmp_path, monkeypatch):
    file, name = os.fsencode(tmp_path) + b"/" + LATIN1, os.fsdecode(UTF8)
    assert file in run("snapshot", "save", file)
    (tmp_path / name).mkdir()
    with closing(Server(Kind.KVORUM, tmp_path / name, COMMON_FLAGS, name=name)) as restored:
        url = f"http://{restored.peer_address}"
        flags = (f"--name={name}", f"--initial-cluster={name}={url}", f"--initial-advertise-peer-urls={url}")
        run("snapshot", "restore", file, f"--data-dir={restored.data_dir}", *flags, tool="kvorumutl")
        for variable, value in locale.items():
            monkeypatch.setenv(variable, value)
        restored.start()
        with restored.client() as db:
            assert [one.name.encode() for one in db.members()] == [UTF8]
        assert run("snapshot", "save", file, ETCDCTL_ENDPOINTS=restored.address)


@pytest.mark.rotating
@pytest.mark.parametrize("data", [UTF8, LATIN1], ids=["UTF-8", "Latin-1"])
def test_proxy_namespace_keeps_its_bytes(locale, member, monkeypatch, data):
    for variable, value in locale.items():
        monkeypatch.setenv(variable, value)
    with start_proxy([member.address], {"namespace": os.fsdecode(data)}) as proxy, Client(proxy.address) as inside:
        revision = inside.put("/key", "1").revision
    with member.client() as db:
        assert db.get(data + b"/key").mod_revision == revision


def test_interpreter_option_that_disables_the_utf8_mode_does_not_cause_a_loop(locale):
    command = [sys.executable, "-X", "utf8=0", "-m", "kvorum.ctl.command", "version"]
    assert b"version" in subprocess.check_output(command, env=os.environ | locale, timeout=DEADLINE_S)
