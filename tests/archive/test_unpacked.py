"""The built archive, without the tests' packages, on a host whose Python settings would break it."""

import os
import re
import shutil
import subprocess
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from kvorum.install.layout import FILE_LIST
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind
from tests.commands import TIMEOUTS, run
from tests.waiting import DEADLINE_S, wait_for

ARCHIVE = os.environ.get("KVORUM_TEST_ARCHIVE")

BEFORE_THE_BUNDLE = {"__future__", "_py_warnings", "importlib", "kvorum_bundle", "warnings"}
BEFORE_THE_BUNDLE |= {"encodings", "encodings.aliases", "encodings.utf_8"}

pytestmark = [pytest.mark.live, pytest.mark.smoke, pytest.mark.skipif(not ARCHIVE, reason="run by `make test-dist`")]


@contextmanager
def serving(command, host):
    with subprocess.Popen(command, **host) as process:
        try:
            yield process
        finally:
            process.terminate()
            process.wait(DEADLINE_S)


def modules_outside_the_bundle(root, *arguments, **options):
    """Returns the modules that a command loads from bytecode files."""
    command = [root / "python/bin/python", "-IBv", root / "python/libexec/kvorumctl", "", "", "", "", *TIMEOUTS]
    log = run([*command, *arguments], **options).stderr
    assert "import 'kvorum.ctl.session' # <kvorum_bundle." in log
    return set(re.findall(r"^import '([\w.]+)' # <\S+(?:SourceFileLoader|importer._Loader)", log, re.MULTILINE))


def test_member_and_its_children_ignore_the_hosts_python_and_a_removed_link(root, host, tmp_path):
    ctl, link = [root / "bin/kvorumctl", *TIMEOUTS], tmp_path / "current"
    link.symlink_to(root)
    run([*ctl, "secret", "create", "secret"], **host)
    run([*ctl, "secret", "issue", "secret", "root", "--out=."], **host)
    with closing(Cluster(Kind.KVORUM, tmp_path, 1)) as unstarted:  # It only supplies free ports.
        address, peer = unstarted.members[0].address, f"https://{unstarted.members[0].peer_address}"
        flags = [f"--address={address}", f"--join={address}", "--cluster-secret=secret", "--data-dir=data"]
        flags += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        client = {"ENDPOINTS": f"https://{address}", "CACERT": "ca.pem", "CERT": "root.pem", "KEY": "root.key"}
        with serving([link / "bin/kvorum", *flags], host):
            host["env"] |= {f"KVORUMCTL_{name}": value for name, value in client.items()}
            wait_for(lambda: subprocess.run([*ctl, "cluster", "init"], **host).returncode == 0)
            variables = {f"KVORUMCTL_{name}": value for name, value in client.items()}
            assert modules_outside_the_bundle(root, "get", "a", cwd=tmp_path, env=variables) <= BEFORE_THE_BUNDLE
            link.unlink()
            variables = run([*ctl, "lock", "name", "/usr/bin/env"], **host).stdout.splitlines()
            assert {f"{name}={value}" for name, value in host["env"].items()} <= set(variables)
            # The member exports the snapshot in a new interpreter, and kvorumutl verifies it.
            assert "saved" in run([root / "bin/kvorum-snapshot", tmp_path, "1"], **host).stdout


def test_bytecode_is_valid_with_other_modification_times(root):
    log = run([root / "python/bin/python", "-IBvc", "import kvorum.node.__main__, obstore, rocksdict"]).stderr
    loaded = [line for line in log.splitlines() if line.startswith("# code object from")]
    assert loaded and all(line.endswith(".pyc'") for line in loaded)


def test_patched_source_takes_the_place_of_the_bundle(root, tmp_path):
    copy = shutil.copytree(root, tmp_path / "copy", symlinks=True, copy_function=os.link)
    (source,) = copy.glob("python/lib/*/site-packages/kvorum/ctl/commands.py")
    patched = source.read_text().replace("Enable authentication.", "Enable AUTHENTICATION.")
    source.unlink()
    source.write_text(patched)
    assert "Enable AUTHENTICATION." in run([copy / "bin/kvorumctl", "auth", "--help"]).stdout


def test_missing_extra_is_reported_with_the_archives_wheel(root, host):
    error = run([root / "bin/kvorum", "--enable-distributed-tracing"], status=1, **host).stderr
    assert "[s3,loadtest,tracing]'" in error and str(next(root.glob("*.whl"))) in error


def test_archive_lists_exactly_its_own_files(root):
    names = [line.partition("\t")[0] for line in (root / FILE_LIST).read_text().splitlines()]
    assert sorted(root / name for name in names) == sorted(root.rglob("*"))


def test_archive_has_a_checksum_units_and_dashboards(root):
    run(["sha256sum", "-c", f"{ARCHIVE}.sha256"], cwd=Path(ARCHIVE).parent)
    (package,) = root.glob("python/lib/*/site-packages/kvorum")
    assert {"kvorum.service", "kvorum-snapshot"} <= {file.name for file in (package / "systemd").iterdir()}
    assert (root / "monitoring/alerts.yml").read_text() == (package / "monitoring/alerts.yml").read_text()
