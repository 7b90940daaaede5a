"""`kvorumctl backup` without a cluster, on a backup of format 1. Every later release must read it.

Its default keyspace has a v2 key, a leased key, a user and a compaction at revision 4, and loses all keys at
revision 5. The keyspace "alpha" has a gap. The hashes are those that the member reported.
"""

import shutil
from itertools import count
from pathlib import Path

import pytest

from kvorum.base.etcd_files.hashing import hash_kv
from kvorum.tools.backup.interfaces import StoreUnavailable
from kvorum.tools.backup.stores import retries
from kvorum.tools.backup.stores.directory import DirectoryStore
from kvorum.tools.backup.stores.envelope import seal
from kvorum.tools.backup.stores.keys import Keys
from tests.archives import unpack
from tests.kvorum.tools.backup.live import offline
from tests.kvorum.tools.backup.snapshots import live_keys, opened

BEFORE_THE_DELETE = "2026-12-26T16:27:18.253Z"


@pytest.fixture
def backup(tmp_path):
    """The flags that open it."""
    unpack(Path(__file__).with_name("format_1.tar.xz"), tmp_path)
    (tmp_path / "keys").write_text(f"{'11' * 32}\n{'00' * 16}{'ff' * 16}\n")
    return f"--from={tmp_path}/backup --encryption-key-file={tmp_path}/keys"


def test_list_shows_periods_and_gaps(backup):
    default, alpha = offline(f"list {backup} -w json")["keyspaces"]
    revisions = [(one["first_revision"], one["last_revision"]) for one in default["periods"] + alpha["periods"]]
    assert revisions == [(2, 5), (2, 2), (5, 6)]
    assert [(gap["after_revision"], gap["before_revision"]) for gap in default["gaps"] + alpha["gaps"]] == [(2, 5)]
    assert [line.split()[:2] for line in offline(f"list {backup} --keyspace=alpha").splitlines()] == [
        ["Keyspace", "alpha"],
        ["revisions", "2"],
        ["gap", "the"],
        ["revisions", "5"],
    ]


def test_verify_matches_the_recorded_hashes(backup):
    periods = offline(f"verify {backup} -w json")["periods"]
    assert [(one["verified_revision"], one["matching_hashes"]) for one in periods] == [(4, 3), (2, 1), (6, 2)]


@pytest.mark.parametrize("target", [f"--to-time={BEFORE_THE_DELETE}", "--to-revision=4"])
def test_export_of_the_cluster_has_keys_leases_users_keyspaces_and_v2(backup, tmp_path, target):
    assert "the default keyspace: revision 4" in offline(f"export {backup} {target} {tmp_path}/all.db")
    with opened(tmp_path / "all.db") as file:
        assert [(kv.key, kv.value, kv.mod_revision) for kv in live_keys(file)] == [(b"a", b"3", 4), (b"b", b"2", 3)]
        assert [lease.TTL for lease in file.leases] == [1000] and [user.name for user in file.users.users] == [b"app"]
        assert file.has_v2_tree and file.keyspaces == ["alpha"]
        file.database.rewind()
        assert hash_kv(file.database) == (3880604478, 4, 4)
    assert (tmp_path / "all.db").stat().st_mode & 0o077 == 0


def test_export_of_one_keyspace_has_no_other(backup, tmp_path):
    for keyspace, expected in (("alpha", (3995565763, 6, 5)), ("- --to-revision=4", (3880604478, 4, 4))):
        offline(f"export {backup} --keyspace={keyspace} {tmp_path}/one.db")
        with opened(tmp_path / "one.db") as file:
            file.database.rewind()
            assert hash_kv(file.database) == expected and not file.has_named_keyspaces and not file.has_v2_tree


@pytest.mark.parametrize(
    ("flags", "status", "text"),
    [
        ("--to-time=2026-12-26T16:27:20Z", 1, 'outside the backup of keyspace "alpha"'),
        ("--to-time=2020-01-01", 1, "outside the backup of the default keyspace, which has revisions 2 to 5"),
        ("--keyspace=alpha --to-revision=3", 1, "revision 3 is outside the backup"),
        ("--keyspace=beta", 1, 'keyspace "beta" is not in the backup'),
        ("--to-revision=0", 128, "must be positive"),
        ("--to-time=noon", 128, "is not a time"),
        ("--to-time=1m --to-revision=3", 128, "exclude each other"),
        ("--encryption-key-file=", 128, "empty string"),
    ],
)
def test_export_outside_the_backup_fails_and_keeps_an_existing_file(backup, tmp_path, flags, status, text):
    (tmp_path / "old.db").write_text("old")
    assert text in offline(f"export {backup} {flags} {tmp_path}/old.db", status)
    assert [path.read_text() for path in tmp_path.glob("old.db*")] == ["old"]


@pytest.mark.slow
def test_wrong_key_missing_object_and_wrong_place_are_named(backup, tmp_path):
    assert "not a regular file" in offline(f"export {backup} {tmp_path}", 128)
    assert "No such file or directory" in offline(f"export {backup} {tmp_path}/missing/new.db", 1)
    assert "there is no backup" in offline(f"list --from={tmp_path}", 1)
    assert "--encryption-key-file" in offline(f"list --from={tmp_path}/backup", 1)
    shutil.rmtree(tmp_path / "backup/changes")
    assert "changes/00000000/" in offline(f"export {backup} {tmp_path}/new.db", 1)
    assert "the backup is damaged" in offline(f"verify {backup}", 1)
    (tmp_path / "keys").write_text("11" * 32)
    assert "key" in offline(f"export {backup} {tmp_path}/new.db", 1)
    assert not list(tmp_path.glob("new.db*"))


def test_verify_without_an_older_key_does_not_call_the_backup_damaged(backup, tmp_path):
    part = next((tmp_path / "backup/bases").glob("*/0"))
    part.write_bytes(seal(part.relative_to(tmp_path / "backup").as_posix(), b"", Keys((b"k" * 32,))))
    errors = offline(f"verify {backup}", 1)
    assert "cannot verify the backup: wrong encryption key" in errors and "damaged" not in errors


def test_export_reports_that_it_overwrites_a_file(backup, tmp_path):
    line = f"export {backup} {tmp_path}/all.db"
    assert ["overwriting the existing file" in offline(line) for _ in range(2)] == [False, True]


@pytest.mark.parametrize("command", ["list", "verify", "export {}/all.db"])
def test_command_retries_temporary_errors_until_its_timeout(backup, tmp_path, monkeypatch, command):
    get, calls = DirectoryStore.get, count()

    async def unreliable_get(store, name):
        if next(calls) % 7 < 5:
            raise StoreUnavailable("HTTP 503 SlowDown")
        return await get(store, name)

    monkeypatch.setattr(DirectoryStore, "get", unreliable_get)
    monkeypatch.setattr(retries, "BACKOFF", retries.Backoff(0, 0))
    line = f"{command.format(tmp_path)} {backup}"
    assert offline(f"{line} -w json")["warnings"] == []
    monkeypatch.setattr(retries, "COMMAND_TIMEOUT_S", 0)
    errors = offline(line, 1)
    assert "HTTP 503 SlowDown (retried for" in errors and "damaged" not in errors


@pytest.mark.slow
def test_list_and_export_of_a_copy_without_its_last_changes_warn_and_end_earlier(backup, tmp_path):
    for path in sorted((tmp_path / "backup/changes").glob("*/*"))[-2:]:
        path.unlink()
    listed, exported = offline(f"list {backup} -w json"), offline(f"export {backup} {tmp_path}/all.db -w json")
    assert "the backup is incomplete" in listed["warnings"][0] and "the backup is incomplete" in exported["warnings"][0]
    revisions = [one["periods"][-1]["last_revision"] for one in listed["keyspaces"]]
    assert revisions == [one["revision"] for one in exported["keyspaces"]] != [5, 6]
    assert "the backup is damaged" in offline(f"verify {backup}", 1)


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ("", "--to is required"),
        ("--to=x --retention=7", "--retention must be"),
        ("--to=x --commit-interval=1ms", "--commit-interval must be"),
        ("--to=x --encryption-key-file=missing.keys", "cannot read the encryption key file"),
        ("--to=x --keyspace=a", "all keyspaces"),
    ],
)
def test_follow_rejects_invalid_flags(flags, text):
    assert text in offline(f"follow {flags}", 128)
