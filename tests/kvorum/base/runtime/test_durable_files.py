"""Files that are reported as written would survive a power failure, in which only synced data and entries remain."""

import asyncio
import datetime
import errno
import hashlib
import os
import stat
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvorum.base.net.self_signed import ensure_certificate, write_certificate
from kvorum.base.runtime import durable_files
from kvorum.base.runtime.durable_files import durable_file, write_durably
from kvorum.base.wire.tls.contexts import server_context
from kvorum.client.calls.snapshot import save
from kvorum.ctl.subcommands.security import secret
from kvorum.pb.rpc_pb2 import SnapshotResponse
from ops.certificates import CertificateSpec, Validity, ensure_certificates
from tests.archives import unpack
from tests.kvorum.tools.backup import live


def state(path):
    return {child.name: child.stat().st_ino for child in path.iterdir()} if path.is_dir() else path.read_bytes()


def save_snapshot(out):
    async def replies():
        yield SnapshotResponse(blob=bytes(512) + hashlib.sha256(bytes(512)).digest())

    asyncio.run(save(replies(), out / "file"))


def export_backup(out):
    unpack(Path(live.__file__).with_name("format_2.tar.xz"), out.parent)
    live.offline(f"export --from={out.parent}/backup {out}/file")


def generate_certificate(out):
    write_certificate(f"{out}/a/b/cert", f"{out}/a/b/key", ["localhost"], 1)


def use_secret(out):
    class Flags(dict):
        changed = ()
        arguments = (f"{out}/secret", "root")

    flags = Flags({"host": [], "out": f"{out}/a/b", "validity": "1d", "no-common-name": False})
    flags |= {"tenant": "", "proxy": False, "names-file": "", "force": True}
    invocation = Mock(flags=flags, require_arguments=lambda count, _: [f"{out}/secret", "root"][:count])
    for command in (secret.create, secret.rotate, secret.issue):
        command(invocation)


def create_private_ca(out):
    ensure_certificates(
        out / "a/b", [CertificateSpec("m", ("m",))], Validity(datetime.datetime.now(datetime.UTC), 2, 1)
    )


@pytest.mark.parametrize("write", [save_snapshot, export_backup, generate_certificate, use_secret, create_private_ca])
def test_contents_and_directory_entries_are_synced_before_success(write, tmp_path, monkeypatch):
    synced = {}
    out = tmp_path / "out"
    out.mkdir()

    def fsync(descriptor):
        path = Path(f"/proc/self/fd/{descriptor}").resolve()
        if path.is_relative_to(out):
            synced[path.stat().st_ino] = state(path)

    monkeypatch.setattr(os, "fsync", fsync)
    write(out)
    assert [path for path in (out, *out.rglob("*")) if synced.get(path.stat().st_ino) != state(path)] == []


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.parametrize(("name", "content"), [("cert", b""), ("key", bytes(200))], ids=["empty", "zeros"])
def test_self_signed_file_that_lost_its_content_is_generated_again(tmp_path, name, content):
    files = tmp_path / "cert", tmp_path / "key"
    write_certificate(*map(str, files), ["localhost"], 1)
    (tmp_path / name).write_bytes(content)
    ensure_certificate(*map(str, files), [], 1, Mock())
    assert server_context(*files)


def test_failed_sync_keeps_the_old_file_and_leaves_no_other(tmp_path, monkeypatch):
    write_durably(tmp_path / "old", b"old")
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.EIO, "I/O error")))
    for name, replace in (("old", True), ("old", False), ("new", True), ("new", False)):
        with pytest.raises(OSError), durable_file(tmp_path / name, replace=replace) as file:
            file.write(b"new")
        assert [(path.name, path.read_bytes()) for path in tmp_path.iterdir()] == [("old", b"old")]


def test_directory_sync_fails_the_write_only_with_a_real_error(tmp_path, monkeypatch):
    errors = [OSError(number, "failed") for number in (errno.EINVAL, errno.EACCES, errno.EIO)]
    monkeypatch.setattr(durable_files, "sync_directory", Mock(side_effect=errors))
    monkeypatch.setattr(os, "sync", Mock())
    for global_syncs in (0, 1):
        write_durably(tmp_path / "file", b"")
        assert os.sync.call_count == global_syncs
    with pytest.raises(OSError, match="failed"):
        write_durably(tmp_path / "file", b"")


def test_special_file_is_not_replaced(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(OSError, match="Not a regular file"):
        write_durably(tmp_path / "pipe", b"")
    assert stat.S_ISFIFO((tmp_path / "pipe").stat().st_mode)
