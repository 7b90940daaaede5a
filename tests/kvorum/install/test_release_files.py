"""The operator's files in an unpacked archive never become public, and earlier copies of them become private."""

import hashlib
import os
from base64 import urlsafe_b64encode
from pathlib import Path

import pytest

from kvorum.base.cli.commands import CommandFailed
from kvorum.install import plan, steps
from kvorum.install.execute import apply
from kvorum.install.file_list import write_file_list
from kvorum.install.layout import FILE_LIST, GATEWAY, MEMBER, PROXY, RELEASES
from tests.kvorum.install.machine import NEW, OLD, installed, release

PACKAGES = "python/lib/python3.14/site-packages"
TEMPLATES = ("monitoring/prometheus.yml", f"{PACKAGES}/kvorum/monitoring/prometheus.yml")
OWN = (
    *TEMPLATES,
    f"{PACKAGES}/kvorum/__init__.py",
    "python/lib/libssl.so.3",
    "python/lib/python3.14/LICENSE.txt",
    "COMPONENTS.txt",
    "kvorum-0.31.0-py3-none-any.whl",
    "bin/kvorumctl",
    "licenses/openssl/LICENSE.txt",
    "monitoring/alerts.yml",
    "python/bin/python3.14",
    "python/lib/python3.14/secrets.py",
    "python/libexec/kvorum",
)
FOREIGN = {
    "cluster.pem": "cluster.pem",
    "password": "password",
    ".env": ".env",
    "proxy0/proxy0.key": "proxy0",
    "default.kvorum/member/identity": "default.kvorum",
    "bin/secret": "bin/secret",
    "monitoring/tls/prometheus.key": "monitoring/tls",
    "python/backup.keys": "python/backup.keys",
    "python/lib/python3.14/root.key": "python/lib/python3.14/root.key",
    "licenses/root.p12": "licenses/root.p12",
    "licenses/openssl/password": "licenses/openssl/password",
    "python/lib/pw.txt": "python/lib/pw.txt",
    "python/lib/python3.14/pw.txt": "python/lib/python3.14/pw.txt",
    f"{PACKAGES}/kvorum/monitoring/token": f"{PACKAGES}/kvorum/monitoring/token",
}
"""Each of the operator's files, and the entry that is reported for it."""


def create(root, names):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(name)


def tree(root):
    return {path.relative_to(root) for path in root.rglob("*")}


def with_old_copy(*names, role=MEMBER):
    machine = installed(role)
    for name in (*OWN, *names):
        machine.put(f"{OLD.path}/{name}", "as shipped")
    digest = urlsafe_b64encode(hashlib.sha256(b"as shipped").digest()).decode().rstrip("=")
    record = f"kvorum/monitoring/prometheus.yml,sha256={digest},10\nkvorum-0.31.0.dist-info/RECORD,,\n"
    machine.put(f"{OLD.path}/{PACKAGES}/kvorum-0.31.0.dist-info/RECORD", record)
    return machine


def copy_after_edit(tmp_path, name, mode):
    """Returns the copy of an archive that was unpacked with umask 077, and in which one file was edited."""
    source, copy = tmp_path / "unpacked", tmp_path / "copy"
    create(source, OWN)
    write_file_list(source)
    for path in source.rglob("*"):
        path.chmod(0o700 if path.is_dir() else 0o600)
    (source / name).write_text("password: secret")
    (source / name).chmod(mode)
    apply(steps.CopyRelease(str(source), str(copy)))
    return copy


def warnings(changes):
    return [note for note in changes.notes if note.startswith("Warning: an earlier installer")]


@pytest.mark.live
def test_copy_of_a_release_has_only_the_archives_files(tmp_path):
    source, copy = tmp_path / "unpacked", tmp_path / "copy"
    create(source, OWN)
    (source / "bin/kvorumctl").chmod(0o700)
    (source / "python/bin/python").symlink_to("python3.14")
    write_file_list(source)
    archive = tree(source)
    create(source, FOREIGN)
    (source / "monitoring/alerts.yml").unlink()
    apply(steps.CopyRelease(str(source), str(copy)))
    assert tree(copy) == archive - {Path("monitoring/alerts.yml")}
    assert (copy / "bin/kvorumctl").stat().st_mode & 0o777 == 0o755
    assert (copy / "python/bin/python").readlink() == Path("python3.14")


@pytest.mark.live
@pytest.mark.parametrize("mode", [0o600, 0o644], ids=["private", "protected by its directory"])
@pytest.mark.parametrize("name", [*TEMPLATES, "COMPONENTS.txt"])
def test_only_the_edited_file_is_private_in_the_copy(tmp_path, name, mode):
    copy = copy_after_edit(tmp_path, name, mode)
    assert {own: (copy / own).stat().st_mode & 0o777 for own in OWN} == dict.fromkeys(OWN, 0o644) | {name: 0o600}
    assert (copy / name).read_text() == "password: secret"


@pytest.mark.live
def test_patched_program_stays_readable_for_the_servers(tmp_path):
    name = f"{PACKAGES}/kvorum/__init__.py"
    assert (copy_after_edit(tmp_path, name, 0o644) / name).stat().st_mode & 0o777 == 0o644


@pytest.mark.live
def test_edited_private_program_is_rejected(tmp_path):
    with pytest.raises(CommandFailed, match="bin/kvorumctl is edited and private"):
        copy_after_edit(tmp_path, "bin/kvorumctl", 0o700)
    assert [path.name for path in tmp_path.iterdir()] == ["unpacked"]


@pytest.mark.parametrize("name", TEMPLATES)
def test_earlier_copy_of_an_edited_template_is_made_private_and_reported(name):
    machine, path = with_old_copy(), f"{OLD.path}/{name}"
    machine.put(path, "password: secret")
    (warning,) = warnings(machine.run(plan.upgrade, NEW))
    assert warning.splitlines()[1:-1] == [f"  {path}"]
    assert not machine.can_access("nobody", path)


@pytest.mark.parametrize("name", FOREIGN)
@pytest.mark.parametrize(
    "command", [(plan.upgrade, NEW), (plan.install, NEW, MEMBER, {}, {})], ids=["upgrade", "install"]
)
def test_earlier_copy_is_made_private_first_and_reported(command, name):
    machine, entry = with_old_copy(name), f"{OLD.path}/{FOREIGN[name]}"
    changes = machine.run(*command)
    assert changes.steps[0] == steps.MakePrivate(entry, "root")
    assert not machine.can_access("nobody", f"{OLD.path}/{name}")
    assert all(machine.can_access("nobody", f"{OLD.path}/{own}") for own in OWN)
    (warning,) = warnings(changes)
    assert warning.splitlines()[1:-1] == [f"  {entry}"]
    assert "kvorumctl secret rotate" in warning


def test_copy_is_reported_until_it_is_deleted():
    machine = with_old_copy("cluster.pem")
    first = machine.run(plan.upgrade, NEW)
    second = machine.run(plan.upgrade, NEW)
    assert warnings(second) == warnings(first)
    assert not any(isinstance(step, steps.MakePrivate) for step in second.steps)
    del machine.files[f"{OLD.path}/cluster.pem"]
    assert not warnings(machine.run(plan.upgrade, NEW))


@pytest.mark.parametrize("name", ["1.0.0-0123abcd", "1.0.0-0123abcd.part"])
def test_copy_in_a_release_that_the_upgrade_deletes_is_reported(name):
    machine = installed(GATEWAY)
    machine.put(f"{RELEASES}/{name}/cluster.pem", "secret")
    changes = machine.plan(plan.upgrade, NEW)
    assert steps.DeleteRelease(f"{RELEASES}/{name}") in changes.steps
    assert f"{name}/cluster.pem" in warnings(changes)[0]


def test_copy_that_a_server_reads_stays_readable_for_it():
    machine, path = with_old_copy("agents.pem", role=PROXY), f"{OLD.path}/agents.pem"
    machine.put(
        PROXY.settings_file, machine.text(PROXY.settings_file).replace("--join", f"--agent-ca-file={path} --join")
    )
    machine.run(plan.upgrade, NEW)
    assert machine.can_access(PROXY.user, path)
    assert not machine.can_access("nobody", path)


def test_links_and_releases_with_a_file_list_are_left_alone():
    machine = with_old_copy("link.pem")
    machine.links[f"{OLD.path}/link.pem"] = "/etc/kvorum/cluster.pem"
    for name in (FILE_LIST, "NOTICE"):
        machine.put(f"{NEW.path}/{name}", name)
    assert not warnings(machine.plan(plan.upgrade, release("2.0.0")))


@pytest.mark.live
def test_private_directory_has_private_files_and_its_links_targets_are_unchanged(tmp_path):
    create(tmp_path, ["keys/root.key", "outside"])
    (tmp_path / "outside").chmod(0o644)
    (tmp_path / "keys/link").symlink_to(tmp_path / "outside")
    apply(steps.MakePrivate(str(tmp_path / "keys"), str(os.getuid())))
    modes = [(tmp_path / name).stat().st_mode & 0o777 for name in ("keys", "keys/root.key", "outside")]
    assert modes == [0o700, 0o600, 0o644]
