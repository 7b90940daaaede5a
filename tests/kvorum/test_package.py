"""The package as others install it: one import name, and a member that runs without the checkout."""

import os
import re
import shutil
import subprocess
import sys
import zipfile
from contextlib import closing
from pathlib import Path

import pytest

from loadtest.harness.launcher import Kind, Server

ROOT = Path(__file__).parents[2]
SOURCES = [line[1:] for line in ROOT.joinpath(".dockerignore").read_text().splitlines() if line.startswith("!")]
"""What a container is built from: so the package must need no more."""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    return build(copied(tmp_path_factory.mktemp("sources")), tmp_path_factory.mktemp("wheel"))


def copied(copy):
    """The sources: setuptools leaves folders beside what it builds."""
    copy.mkdir(exist_ok=True)
    for name in SOURCES:
        copy.joinpath(name).parent.mkdir(parents=True, exist_ok=True)
        if ROOT.joinpath(name).is_dir():
            ignore = shutil.ignore_patterns("__pycache__")
            shutil.copytree(ROOT / name, copy / name, symlinks=True, ignore=ignore)
        else:
            shutil.copy(ROOT / name, copy / name)
    return copy


def build(copy, built):
    pip(["wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", str(built), str(copy)])
    return next(built.glob("*.whl"))


def pip(arguments):
    done = subprocess.run(
        [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", *arguments],
        capture_output=True,
        check=False,
        text=True,
    )
    assert done.returncode == 0, done.stderr


def test_it_holds_one_name_to_import(wheel):
    names = zipfile.ZipFile(wheel).namelist()
    tops = {name.partition("/")[0] for name in names}
    assert {top for top in tops if not top.endswith(".dist-info")} == {"kvorum"}
    assert {f"kvorum/{tier}/__main__.py" for tier in ("node", "proxy", "gateway")} <= set(names)
    assert "kvorum/console/static/index.html" in names


def test_the_container_is_built_from_what_it_is_given(tmp_path):
    given = copied(tmp_path / "src")
    used = re.findall(r"/src/([\w./-]+)", ROOT.joinpath("ops/container/Containerfile").read_text())
    assert used and [name for name in used if not given.joinpath(name).is_file()] == []


def test_links_that_an_archive_holds_as_texts(wheel, tmp_path):
    copy = copied(tmp_path / "sources")
    for link in filter(Path.is_symlink, copy.joinpath("kvorum").iterdir()):
        target = os.fspath(link.readlink())
        link.unlink()
        link.write_text(target)
    names = zipfile.ZipFile(build(copy, tmp_path / "wheel")).namelist()
    assert "kvorum/node/__main__.py" in names
    assert sorted(names) == sorted(zipfile.ZipFile(wheel).namelist())


class Installed(Server):
    """A member of the package that PYTHONPATH names; -P keeps the working directory, a checkout, out of the way."""

    def command(self):
        python, *rest = super().command()
        return [python, "-P", *rest]


def test_a_member_runs_without_the_checkout(wheel, tmp_path, monkeypatch):
    installed = tmp_path / "installed"
    pip(["install", "--no-deps", "--no-index", "--target", str(installed), str(wheel)])
    monkeypatch.setenv("PYTHONPATH", str(installed))
    where = [sys.executable, "-P", "-c", "import kvorum; print(kvorum.__file__)"]
    assert subprocess.check_output(where, text=True).startswith(os.fspath(installed))
    with closing(Installed(Kind.KVORUM, tmp_path)) as member:
        member.start()
