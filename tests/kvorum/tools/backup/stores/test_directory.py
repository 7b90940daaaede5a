"""The directory store, and the choice of a store by URL."""

import asyncio
import errno
import os
import shutil
import stat
import sys

import pytest

from kvorum.tools.backup.interfaces import BackupError, MissingObject, ObjectExists, StoreUnavailable
from kvorum.tools.backup.stores import directory
from kvorum.tools.backup.stores.urls import open_store
from tests.kvorum.tools.backup.stores.contract import check_contract, names


@pytest.fixture
def root(tmp_path):
    return tmp_path / "new" / "a backup"


@pytest.fixture
def store(root):
    return open_store(str(root), create=True)


def fail_with(number):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    return fail


def test_directory_keeps_the_contract_with_private_modes(store, root):
    asyncio.run(check_contract(store, writers=8))
    modes = {(path.is_dir(), stat.S_IMODE(path.stat().st_mode)) for path in (root.parent, *root.parent.rglob("*"))}
    assert modes == {(True, 0o700), (False, 0o600)}
    assert not (root / "changes" / "0").exists()
    assert not list((root / ".incomplete").iterdir())


def test_put_syncs_the_file_before_its_name_and_then_every_directory(store, root, monkeypatch):
    steps = []
    monkeypatch.setattr(os, "fsync", lambda _: steps.append((root / "a/b/c").exists()))
    monkeypatch.setattr(directory, "sync_directory", steps.append)
    asyncio.run(store.put("a/b/c", b"1"))
    with pytest.raises(ObjectExists):
        asyncio.run(store.put("a/b/c", b"1"))
    assert steps == [False, root / "a/b", root / "a", root, True, root / "a/b", root / "a", root]


def test_leftovers_are_not_listed_and_only_a_writer_removes_them(store, root):
    asyncio.run(store.put("a/1", b"1"))
    leftover = root / ".incomplete" / "tmp1"
    leftover.touch()
    (root / "a" / ".DS_Store").touch()
    assert asyncio.run(names(open_store(str(root), create=False), "")) == ["a/1"]
    assert leftover.exists()
    open_store(str(root), create=True)
    assert not leftover.exists()


def test_put_survives_a_starting_writer_and_the_removal_of_its_directory(store, root, monkeypatch):
    interruptions = [lambda: open_store(str(root), create=True), (root / "a").rmdir]
    link = os.link

    def interrupted_link(*paths):
        if interruptions:
            interruptions.pop()()
        link(*paths)

    monkeypatch.setattr(os, "link", interrupted_link)
    asyncio.run(store.put("a/1", b"1"))
    assert asyncio.run(store.get("a/1")) == b"1"


def test_full_disk_is_transient_and_leaves_nothing(store, root, monkeypatch):
    monkeypatch.setattr(os, "fsync", fail_with(errno.ENOSPC))
    with pytest.raises(StoreUnavailable, match="No space left"):
        asyncio.run(store.put("a/1", b"1"))
    assert [path for path in root.rglob("*") if path.is_file()] == []


@pytest.mark.parametrize(("number", "message"), [(errno.EPERM, "hard links"), (errno.EACCES, "Permission denied")])
def test_unsuitable_directory_is_a_permanent_error(store, number, message, monkeypatch):
    monkeypatch.setattr(os, "link", fail_with(number))
    with pytest.raises(BackupError, match=message) as raised:
        asyncio.run(store.put("a/1", b"1"))
    assert not isinstance(raised.value, StoreUnavailable)


def test_empty_mount_point_is_unavailable_rather_than_an_empty_backup(store, root):
    asyncio.run(store.put("a/1", b"1"))
    mounted = root.rename(root.with_name("elsewhere"))
    root.mkdir()
    for call in (store.get("a/1"), store.put("a/2", b"2"), store.delete("a/1"), names(store, "a")):
        with pytest.raises(StoreUnavailable, match="removed or unmounted"):
            asyncio.run(call)
    assert not list(root.iterdir())
    mounted.replace(root)
    assert asyncio.run(store.get("a/1")) == b"1"


def test_copy_without_empty_directories_is_read_without_a_change(store, root):
    asyncio.run(store.put("a/1", b"1"))
    shutil.rmtree(root / ".incomplete")
    copy = open_store(root.as_uri(), create=False)
    assert asyncio.run(copy.get("a/1")) == b"1"
    with pytest.raises(MissingObject):
        asyncio.run(copy.get("a/2"))
    assert [path.name for path in root.iterdir()] == ["a"]


@pytest.mark.parametrize("name", ["../x", "/x", "a//b", "a/..", ".incomplete/x", "a\\b", "C:x", "a\0", ""])
def test_name_outside_the_directory_is_rejected(store, name):
    with pytest.raises(BackupError, match="invalid object name"):
        asyncio.run(store.get(name))


@pytest.mark.parametrize("url", ["b", "./b/", "~/b", "file://{}/b", "file://localhost{}/%62", "FILE:{}/b"])
def test_paths_and_file_urls_name_a_directory(url, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    open_store(url.format(tmp_path), create=True)
    assert [path.name for path in tmp_path.iterdir()] == ["b"]


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("", "is empty"),
        ("missing", "does not exist"),
        ("file", "is not a directory"),
        ("~no-such-user/backup", "home directory"),
        ("file://relative/path", "file:///ABSOLUTE/PATH"),
        ("memory:///", "unsupported scheme memory://"),
        *((url, "another machine") for url in ("me@nas:/dir", "me@nas:dir", "10.0.0.5:/dir", "nas:~/a", "[::1]:/a")),
        ("s3:bucket", "s3://BUCKET/PREFIX"),
        ("s3:///prefix", "s3://BUCKET/PREFIX"),
        ("s3://id:hunter2@bucket/prefix", "no credentials"),
        ("s3://id:hunter2/more@bucket/prefix", "no credentials"),
        ("s3://bucket/prefix?secret=hunter2", "no credentials"),
        ("s3://bucket/prefix", r"pip install 'kvorum\[s3\]'"),
    ],
)
def test_invalid_url_gets_a_clear_error_and_creates_nothing(url, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").touch()
    monkeypatch.delitem(sys.modules, "kvorum.tools.backup.stores.bucket", raising=False)
    monkeypatch.setitem(sys.modules, "obstore", None)
    monkeypatch.setitem(sys.modules, "obstore.store", None)
    with pytest.raises(BackupError, match=message) as raised:
        open_store(url, create=False)
    assert "hunter2" not in str(raised.value)
    assert [path.name for path in tmp_path.iterdir()] == ["file"]
