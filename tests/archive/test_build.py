"""The parts of `make dist` that need no download."""

import hashlib
import json
import os
import shutil
import sys
import tarfile

import pytest

from ops.archive.build import ARCHIVE, NAME, check, pack, write_launchers
from ops.archive.components import python_components, write_components
from ops.archive.portability import problems
from tests.commands import run

LIBSTDCXX = {"lib/libstdc++.so.6": "  0x001c: Rev: 1  Flags: none  Index: 2  Cnt: 1  Name: GLIBCXX_3.4"}


@pytest.mark.parametrize(
    ("library", "version", "search_path", "expected"),
    [
        ("libc.so.6", "GLIBC_2.28", "$ORIGIN/../lib", None),
        ("ld-linux-aarch64.so.1", "GLIBC_2.3.4", "$ORIGIN", None),
        ("libstdc++.so.6", "GLIBCXX_3.4", "$ORIGIN", None),
        ("libc.so.6", "GLIBC_2.29", "$ORIGIN", "needs version GLIBC_2.29"),
        ("libc.so.6", "GLIBC_ABI_DT_RELR", "$ORIGIN", "needs version GLIBC_ABI_DT_RELR"),
        ("libstdc++.so.6", "GLIBCXX_3.4.40", "$ORIGIN", "needs version GLIBCXX_3.4.40"),
        ("libcrypt.so.1", "GLIBC_2.2.5", "$ORIGIN", "needs libcrypt.so.1"),
        ("libc.so.6", "GLIBC_2.17", "$ORIGIN:/tmp/lib", "searches for libraries"),
        ("libc.so.6", "GLIBC_2.17", "$ORIGIN:", "searches for libraries"),
    ],
)
def test_binary_may_need_only_the_archive_and_old_glibc(library, version, search_path, expected):
    report = f"""
 0x0000000000000001 (NEEDED)             Shared library: [{library}]
 0x000000000000000f (RPATH)              Library rpath: [{search_path}]
  000000: Version: 1  File: {library}  Cnt: 1
  0x0010:   Name: {version}  Flags: none  Version: 2
"""
    found = list(problems(LIBSTDCXX | {"a.so": report}))
    assert [text.startswith(f"a.so {expected}") for text in found] == ([True] if expected else [])


@pytest.fixture
def root(tmp_path):
    (tmp_path / "a b%s$HOME").mkdir(0o700)
    return tmp_path / "a b%s$HOME"


def test_file_with_the_build_directory_fails_the_build(root):
    (root / "settings").write_text(f"{root}/ssl")
    with pytest.raises(SystemExit, match="settings contains the path"):
        check(root, "readelf")


def test_private_files_are_packed_readable_and_owned_by_root(root, tmp_path):
    (root / "data").touch(0o600)
    (root / "program").touch(0o700)
    pack(root, tmp_path / "out")
    archive = tmp_path / "out" / ARCHIVE
    with tarfile.open(archive) as tar:
        assert {each.name: each.mode for each in tar} == {NAME: 0o755, f"{NAME}/data": 0o644, f"{NAME}/program": 0o755}
        assert {(each.uid, each.gid, each.uname, each.gname) for each in tar} == {(0, 0, "root", "root")}
    digest = hashlib.sha256(archive.read_bytes()).hexdigest()
    assert archive.with_suffix(".gz.sha256").read_text() == f"{digest}  {ARCHIVE}\n"


def test_oversized_archive_is_not_published(root, tmp_path):
    with pytest.raises(SystemExit, match="the limit is 10"):
        pack(root, tmp_path / "out", max_bytes=10)
    assert not (tmp_path / "out").exists()


def test_component_is_listed_only_with_its_licence_text(root):
    info = root / "a-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Name: a\nVersion: 1.0\nLicense-Expression: ISC\n")
    with pytest.raises(SystemExit, match="lacks the name or the text"):
        write_components(root, python_components(root))
    (info / "COPYING").write_text("terms")
    (info / "RECORD").write_text(f"{info.name}/COPYING,,\n")
    write_components(root, python_components(root))
    assert (root / "COMPONENTS.txt").read_text().split()[-4:] == ["a", "1.0", "PyPI", "ISC"]
    assert (root / "licenses/a/COPYING").read_text() == "terms"


def add_python(root):
    (root / "python/bin").mkdir()
    (root / "python/bin/python").symlink_to(os.path.realpath(sys.executable))


@pytest.mark.live
def test_worker_of_multiprocessing_does_not_run_the_command_again(root):
    write_launchers(root, {"kvorumctl": "program:main"})
    add_python(root)
    entry = root / "python/libexec/kvorumctl"
    entry.write_text(entry.read_text().replace("import sys\n", f"import sys\nsys.path.append({str(root)!r})\n"))
    (root / "program.py").write_text(
        "import multiprocessing, sys\n"
        "def work(): print(sys.argv[1:])\n"
        "def main(): multiprocessing.get_context('spawn').Process(target=work).start()\n"
    )
    assert run([root / "bin/kvorumctl", "check", "perf"]).stdout == "['check', 'perf']\n"


@pytest.mark.live
@pytest.mark.parametrize("name", ["kvorumctl", "kvorum-snapshot"])
@pytest.mark.parametrize("beside", ["bin", "python"])
def test_copied_launcher_says_that_it_must_be_a_link(root, tmp_path, name, beside):
    write_launchers(root, {"kvorumctl": "json:dumps"})
    for directory in {"bin", beside}:
        (tmp_path / directory).mkdir()
    copy = shutil.copy(root / "bin" / name, tmp_path / "bin")
    error = run([copy], status=127).stderr
    assert "copied out of its archive" in error
    assert f"ln -sf ARCHIVE_DIRECTORY/bin/{name} {copy}" in error


@pytest.mark.live
@pytest.mark.parametrize("names", ["", "PATH CDPATH PYTHONHOME PYTHONEXECUTABLE LC_CTYPE file"])
@pytest.mark.parametrize("command", ["./second", "current/bin/kvorumctl", "bin/kvorumctl"])
def test_launcher_resolves_links_and_preserves_arguments_and_variables(root, tmp_path, command, names):
    write_launchers(root, {"kvorumctl": "json:dumps"})
    entry = root / "python/libexec/kvorumctl"
    entry.write_text(entry.read_text().replace("sys.exit(dumps())", "print(dumps([sys.argv, dict(os.environ)]))"))
    add_python(root)
    links = {"current": root.name, "bin": "current/bin", "first": "bin/kvorumctl", "second": "first"}
    for name, target in links.items():
        (tmp_path / name).symlink_to(target)
    given = dict.fromkeys(names.split(), "/no such")
    arguments, variables = json.loads(run([command, "", "$a *"], cwd=tmp_path, env=given).stdout)
    assert arguments == [str(entry.resolve()), "", "$a *"]
    assert {name: value for name, value in variables.items() if name not in ("PWD", "SHLVL", "_")} == given
