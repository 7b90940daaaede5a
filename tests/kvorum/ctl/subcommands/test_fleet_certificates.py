"""Lists of certificates, the upkeep of revocations, and the warnings about a new keyspace or password."""

import json
import subprocess
import time
from pathlib import Path
from unittest.mock import patch

import pytest
from cryptography import x509

from kvorum.ctl.admin import keyspace_settings
from kvorum.pb.operator_pb2 import Settings
from tests.commands import kvorumctl_command
from tests.kvorum.ctl.in_process import ctl
from tests.servers import start_in_process
from tests.status import findings
from tests.waiting import DEADLINE_S, wait_for

DAY_S = 86400
ISSUE = "secret issue cluster.pem --out=out"
BOTH_LISTS = pytest.mark.parametrize(("tenant", "keyspace"), [("", ""), ("--tenant=shop", "--keyspace=shop")])


@pytest.fixture
def server():
    with start_in_process() as server:
        yield server


@pytest.fixture
def run(server, tmp_path, monkeypatch):
    def run(line, status=0, typed=""):
        result = ctl(server, line, lambda: typed)
        assert result.status == status, result
        return result

    monkeypatch.chdir(tmp_path)
    run("secret create cluster.pem")
    run("keyspace create shop --auto-compaction-retention=1h")
    return run


def certificate(name):
    return x509.load_pem_x509_certificate(Path(f"out/{name}/{name}.pem").read_bytes())


def listed(run):
    return [line.split(",")[0] for line in run("certificate list").out.splitlines()]


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_list_gets_a_directory_per_name_and_evenly_spread_expiry(run, encoding):
    Path("names").write_bytes("b\r\n\r\n# rack 2\r\n c \r\nb\r\nd".encode(encoding))
    assert "Issued 4 certificates" in run(f"{ISSUE} a --names-file=names --validity=100d --spread=40d").out
    for name, max_days in zip("abcd", (100, 90, 80, 70), strict=True):
        assert {path.name for path in Path("out", name).iterdir()} == {"ca.pem", "env", f"{name}.pem", f"{name}.key"}
        assert f"CN={name}" in certificate(name).subject.rfc4514_string()
        assert max_days - 10.01 < (certificate(name).not_valid_after_utc.timestamp() - time.time()) / DAY_S < max_days


@pytest.mark.slow
def test_expiry_is_also_spread_before_that_of_the_ca(run):
    run(f"{ISSUE} a b c --validity=9000d --spread=900d")
    assert (certificate("a").not_valid_after_utc - certificate("c").not_valid_after_utc).days > 100


def test_bad_list_issues_nothing(run):
    Path("empty").write_text("\n")
    Path("binary").write_bytes(b"\x80")
    files = [f"--names-file={name}" for name in ("empty", "binary", "missing", ".", "")]
    for arguments in ("a ../b", "a A", "a b --host=h", "a --spread=365d", "a --spread=", *files):
        run(f"{ISSUE} {arguments}", 128)
    assert not Path("out").exists()


@pytest.mark.slow
@BOTH_LISTS
def test_expired_certificate_is_kept_and_its_entry_outlasts_the_next_revocation(run, tenant, keyspace):
    with patch("kvorum.ctl.subcommands.security.secret.time") as clock:
        clock.time.return_value = time.time() - 400 * DAY_S
        run(f"{ISSUE} a b {tenant}")
    serial = f"{certificate('a').serial_number:X}"
    run(f"{ISSUE} a b {tenant}")
    run(f"certificate revoke out/a/a.pem.{serial}")
    run("certificate revoke out/b/b.pem")
    run(f"certificate unrevoke --serial={serial.lower()} {keyspace}")
    run(f"certificate unrevoke --serial={serial} {keyspace}", 1)


@pytest.mark.slow
@BOTH_LISTS
def test_full_list_names_the_command_that_makes_room(run, monkeypatch, tenant, keyspace):
    for module in ("base.tenancy.tenant_settings", "node.apply.machine.auth.revocations"):
        monkeypatch.setattr(f"kvorum.{module}.MAX_REVOKED", 2)
    run(f"{ISSUE} a b c {tenant}")
    for subject in ("out/a/a.pem", "out/b/b.pem", f"--name=n {keyspace}"):
        run(f"certificate revoke {subject}")
    advice = run("certificate revoke out/c/c.pem", 1).errors.split("`")[1]
    line = advice.removeprefix("kvorumctl ").replace("COUNT", "1").replace("NAME", "shop")
    assert "1 of 2 revoked certificates will be VALID" in run(line, 1, "no").errors
    assert listed(run) == ["a", "b", "n"]
    run(line, 0, "yes")
    run("certificate revoke out/c/c.pem")
    assert listed(run) == ["b", "c", "n"]


@pytest.mark.parametrize("keyspace", ["", "--keyspace=shop"])
def test_bad_names_change_nothing(run, keyspace):
    for flags in ("--name=root", "--name=", "--name='a\nb'", f"--name={'a' * 256}", "--name=a a.pem", "--name=\udc80"):
        run(f"certificate revoke {flags} {keyspace}", 128)
    run(f"certificate unrevoke {keyspace}", 128)
    assert "is not revoked" in run(f"certificate unrevoke --name=a {keyspace}", 1).errors
    assert listed(run) == []


@pytest.mark.parametrize("command", ["certificate revoke", "keyspace update shop --revoke-certificate"])
def test_revocation_keeps_concurrent_changes(run, monkeypatch, command):
    run(f"{ISSUE} a --tenant=shop")
    update = keyspace_settings.update_settings
    rivals = ["x", "y"]

    async def update_after_a_rival(keyspace, entry, settings):
        if rivals:
            await update(keyspace, entry, Settings(revoked_names=[*entry.settings.revoked_names, rivals.pop()]))
        return await update(keyspace, entry, settings)

    monkeypatch.setattr(keyspace_settings, "update_settings", update_after_a_rival)
    run(f"{command} out/a.pem")
    assert listed(run)[1:] == ["y", "x"]


@pytest.mark.live
@pytest.mark.full
def test_eight_parallel_revocations_all_succeed(run, server):
    names = list("abcdefgh")
    run(f"{ISSUE} {' '.join(names)} --tenant=shop")
    lines = [f"certificate revoke out/{name}/{name}.pem" for name in names]
    processes = [subprocess.Popen(kvorumctl_command(server, line)) for line in lines]
    assert [process.wait(DEADLINE_S) for process in processes] == [0] * 8
    assert sorted(listed(run)) == names


@pytest.mark.slow
def test_keyspace_without_a_retention_gets_a_warning_and_a_notice(run):
    def notices():
        return " ".join(one["text"] for one in findings(json.loads(run("cluster status -w json").out)))

    advice = run("keyspace create growing").errors.split("`")[1]
    wait_for(lambda: notices().endswith(": growing"))
    assert "1 keyspace is not compacted" in run("cluster status").out
    run(advice.removeprefix("kvorumctl "))
    wait_for(lambda: not notices())
    assert not run("keyspace create kubernetes --auto-compaction-retention=0").errors
