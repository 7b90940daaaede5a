"""The backup against a real S3 server."""

import asyncio
import contextlib
import json
import re
import secrets
import subprocess
import sys
import urllib.request
from urllib.parse import quote

import pytest

from kvorum import Client
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.embed.process_group import ProcessGroup
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.tools.backup.interfaces import BackupError, MissingObject, StoreUnavailable
from kvorum.tools.backup.layout import load_newest
from kvorum.tools.backup.stores.keys import read_key_file
from kvorum.tools.backup.stores.objects import Objects
from kvorum.tools.backup.stores.urls import open_store
from loadtest.harness.launcher import server_environment, wait_until
from loadtest.harness.replicas import tool_path
from tests.kvorum.tools.backup.seaweed import needs_seaweed, running_seaweed, use_endpoint
from tests.kvorum.tools.backup.stores.contract import check_contract, names
from tests.servers import start_kvorum
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, needs_seaweed, pytest.mark.full]

WITHOUT_GRACE = """
from kvorum.ctl.command import main
from kvorum.ctl.subcommands.copying import backup
backup.GRACE_MS = 0
main()
"""
URL = "s3://locked/main"
TIMEOUT_S = 120


@pytest.fixture(scope="module")
def seaweed():
    with running_seaweed() as server:
        server.create_bucket("plain")
        server.create_bucket("locked", locked=True)
        yield server


@pytest.fixture(autouse=True)
def endpoint(seaweed, monkeypatch):
    use_endpoint(monkeypatch, seaweed.address)


@pytest.mark.parametrize("url", ["s3://plain/contract/a prefix/", "s3://locked/contract"])
def test_bucket_keeps_the_contract(url):
    asyncio.run(check_contract(open_store(url, create=True), writers=2))  # SeaweedFS delays each rival by seconds


def test_list_has_all_pages():
    store = open_store("s3://plain/pages", create=True)
    expected = [f"a/{number:04}" for number in range(1010)]

    async def fill():
        for start in range(0, len(expected), 10):
            await asyncio.gather(*(store.put(name, b"") for name in expected[start : start + 10]))

    asyncio.run(fill())
    assert asyncio.run(names(store, "a")) == expected


@pytest.mark.parametrize(
    ("variable", "value", "message"),
    [
        ("AWS_ACCESS_KEY_ID", "READERKEY", "cannot write s3://plain/denied/probes/.*403 AccessDenied"),
        ("AWS_ACCESS_KEY_ID", "UNKNOWNKEY", "check AWS_ACCESS_KEY_ID"),
        ("AWS_SECRET_ACCESS_KEY", "mistyped", "check AWS_SECRET_ACCESS_KEY"),
    ],
)
def test_probe_names_wrong_credentials(variable, value, message, monkeypatch):
    monkeypatch.setenv(variable, value)
    with pytest.raises(BackupError, match=message) as raised:
        asyncio.run(Objects(open_store("s3://plain/denied", create=True), None).probe())
    assert not isinstance(raised.value, StoreUnavailable)
    assert value not in str(raised.value)


def test_missing_bucket_is_not_an_empty_backup():
    store = open_store("s3://missing/prefix", create=False)
    for call in (store.get("a/1"), names(store, "a")):
        with pytest.raises(BackupError, match="NoSuchBucket"):
            asyncio.run(call)


def backup(*arguments, keys):
    command = [tool_path("kvorumctl"), "backup", *map(str, arguments), f"--from={URL}", f"--encryption-key-file={keys}"]
    return subprocess.run(command, env=server_environment(), capture_output=True, text=True, timeout=TIMEOUT_S)


def exported_values(path, *arguments, keys):
    result = backup("export", path, *arguments, keys=keys)
    assert result.returncode == 0, result.stderr
    with path.open("rb") as file:
        return [KeyValue.FromString(kv).value for _, kv in BackupDatabase(file.fileno()).rows(b"key")]


def test_encrypted_backup_survives_a_kill_a_second_writer_and_pruning_under_object_lock(seaweed, tmp_path):
    old, new, both = tmp_path / "old", tmp_path / "new", tmp_path / "both"
    for path in (old, new):
        path.write_text(secrets.token_hex(32) + "\n")
    both.write_text(new.read_text() + old.read_text())
    store = open_store(URL, create=False)

    def follow(keys, retention="7d"):
        command = [
            sys.executable,
            "-c",
            WITHOUT_GRACE,
            "backup",
            "follow",
            f"--endpoints={server.address}",
            f"--to={URL}",
        ]
        command += [f"--encryption-key-file={keys}", f"--retention={retention}"]
        group = ProcessGroup(command, server_environment(), log)
        stack.callback(group.kill)
        return group.root

    def wait_for(writer, condition, description):
        wait_until(lambda: writer.poll() is not None or condition(), description, TIMEOUT_S)
        assert writer.poll() is None, (tmp_path / "log").read_text()

    def newest():
        return asyncio.run(load_newest(Objects(store, read_key_file(str(both)))))

    def has_revision(revision, oldest=0):
        with contextlib.suppress(MissingObject):  # pruning can overtake a slow reader
            timelines = (committed := newest()) and committed.contents.timelines
            return any(one.first_revision > oldest and one.head.revision == revision for one in timelines or ())
        return False

    def console_has_age():
        with urllib.request.urlopen(f"http://{server.address}/console/api/cluster", timeout=DEADLINE_S) as response:
            return any((one.get("backup") or {}).get("age_s") is not None for one in json.load(response)["members"])

    with contextlib.ExitStack() as stack:
        log = stack.enter_context((tmp_path / "log").open("ab"))
        server = stack.enter_context(start_kvorum())
        client = stack.enter_context(Client([server.address], timeout=DEADLINE_S))
        client.put("k", "in the base")
        first = follow(old)
        wait_for(first, lambda: has_revision(2), "the first base")
        first_base = asyncio.run(names(store, "bases"))
        client.put("k", "followed")
        wait_for(first, lambda: has_revision(3), "a change")
        first.kill()
        first.wait()

        client.put("k", "missed")
        second = follow(both)
        wait_for(second, lambda: has_revision(4), "the missed change")
        wait_for(second, console_has_age, "the report to the console")
        (listed,) = json.loads(backup("list", "--write-out=json", keys=both).stdout)["keyspaces"]
        assert (listed["periods"][0]["first_revision"], listed["gaps"]) == (2, [])
        assert exported_values(tmp_path / "3.db", "--to-revision=3", keys=both) == [b"in the base", b"followed"]
        assert "wrong encryption key" in backup("export", tmp_path / "failed.db", keys=new).stderr
        assert not list(tmp_path.glob("*failed*"))

        third = follow(both, retention="2s")
        assert second.wait(TIMEOUT_S) == 6
        wait_for(third, lambda: has_revision(4, oldest=3), "a new oldest base")
        wait_for(third, lambda: not set(first_base) & set(asyncio.run(names(store, "bases"))), "pruning")
        third.terminate()
        assert third.wait(TIMEOUT_S) == 0

    verified = backup("verify", keys=new)
    assert verified.returncode == 0, verified.stdout + verified.stderr
    assert exported_values(tmp_path / "4.db", keys=new) == [b"in the base", b"followed", b"missed"]
    _, versions = seaweed.request("GET", "/locked", f"prefix={quote(f'main/{first_base[0]}', safe='')}&versions=")
    version = re.search(r"<Version>.*?<VersionId>(.+?)</VersionId>", versions.decode(), re.DOTALL)[1]
    assert seaweed.request("DELETE", f"/locked/main/{first_base[0]}", f"versionId={version}")[0] == 403
