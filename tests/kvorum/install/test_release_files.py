"""The operator's files in an unpacked archive never become public, and earlier copies of them become private."""

import os
from pathlib import Path

import pytest

from kvorum.install import plan, steps
from kvorum.install.execute import apply
from kvorum.install.layout import FILE_LIST, GATEWAY, MEMBER, PROXY, RELEASES
from ops.archive.build import write_file_list
from tests.kvorum.install.machine import NEW, OLD, installed, release

OWN = (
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
        machine.put(f"{OLD.path}/{name}", name)
    return machine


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
