"""The Makefile's choice of a Python, and its repair of the environment. Only pip and downloads are faked."""

import shutil
import sys
from pathlib import Path

import pytest

from tests.commands import run
from tests.tiers import ROOT

pytestmark = [pytest.mark.live, pytest.mark.slow]

PYTHON = Path(sys._base_executable).resolve()

CHECKOUT_FILES = (
    ".python-version",
    "Makefile",
    "constraints.txt",
    "kvorum/__init__.py",
    "ops/environment.sh",
    "pyproject.toml",
)

TOOLS = (
    "cat",
    "cksum",
    "find",
    "flock",
    "head",
    "ln",
    "make",
    "mkdir",
    "rm",
    "rmdir",
    "sh",
    "tee",
    "touch",
)

# `python -m` finds these two modules in the checkout before the real ones.
PIP = """
import os, pathlib, sys, sysconfig
if __name__ == "__main__":
    if os.path.exists("offline"):
        sys.exit("no network")
    pathlib.Path(sysconfig.get_path("purelib"), "kvorum.pth").write_text(os.getcwd())
"""
VENV_WITHOUT_PIP = "import sys\ndel sys.path[0]\nimport venv\nvenv.create(sys.argv[1], symlinks=True)"

UNUSABLE = {
    "is Python 3.9": "sys.version_info = (3, 9, 0)",
    "is Python 3.13": "sys.version_info = (3, 13, 0)",
    "is Python 3.15": "sys.version_info = (3, 15, 0)",
    "is free-threaded": "sys.abiflags = 't'",
    "lacks the module ssl": "sys.modules['ssl'] = None",
    "lacks the module ensurepip": "sys.modules['ensurepip'] = None",
    "does not run": "sys.exit(127)",
}


class Host:
    def __init__(self, directory):
        self.checkout, self.first, self.second = (directory / name for name in ("my checkout", "first bin", "bin"))
        for path in (self.checkout / "ops", self.checkout / "kvorum", self.first, self.second):
            path.mkdir(parents=True)
        for name in CHECKOUT_FILES:
            shutil.copy(ROOT / name, self.checkout / name)
        for name, source in (("pip", PIP), ("ensurepip", ""), ("venv", VENV_WITHOUT_PIP)):
            (self.checkout / f"{name}.py").write_text(source)
        for tool in filter(shutil.which, TOOLS):
            (self.second / tool).symlink_to(shutil.which(tool))
        self.venv, self.python = self.checkout / ".venv", self.second / "python3"
        self.python.symlink_to(PYTHON)

    def add(self, name, script):
        (self.first / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.first / name).chmod(0o755)
        return self.first / name

    def add_python(self, name, change):
        return self.add(name, f'exec "{PYTHON}" -c "import sys; {change}; exec(sys.argv[-1])" "$@"')

    def make(self, *arguments, target=".venv/installed", status=0):
        result = run(
            ["make", target, *arguments], status, cwd=self.checkout, env={"PATH": f"{self.first}:{self.second}"}
        )
        return result.stdout + result.stderr


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path)


@pytest.mark.rotating
@pytest.mark.parametrize("reason", UNUSABLE)
def test_unusable_python_is_explained_or_replaced_by_another_on_path(host, reason):
    host.add_python("python3", UNUSABLE[reason])
    host.python.unlink()
    message, _ = host.make(status=2).splitlines()
    assert f"Python 3.14 with venv, but python3 {reason}" in message and "python3.14-venv" in message
    assert not host.venv.exists()
    (host.second / "python3.14").symlink_to(PYTHON)
    assert f"Creating .venv with {PYTHON}" in host.make()


@pytest.mark.parametrize("uv_works", [True, False])
def test_host_without_python_gets_one_through_uv_or_micromamba(host, uv_works):
    host.python.unlink()
    host.add("uv", f'"{PYTHON}" -m venv .venv' if uv_works else "exit 1")
    host.add("micromamba", f'mkdir -p "$5/bin" && ln -s "{PYTHON}" "$5/bin/python"')
    host.make()
    assert (host.venv / "conda-python").exists() != uv_works
    assert host.make() == ""


def test_intact_environment_is_kept_and_updated(host):
    host.make(target=".venv/installed-test-full")
    assert "missing was not found" in host.make("PYTHON=missing", status=2)
    for python in ("", "python3", ".venv/bin/python"):
        assert host.make(f"PYTHON={python}", ".venv/installed-test") == ""
    (host.checkout / "constraints.txt").write_text("")
    assert host.make() == "Installing kvorum into .venv\n"
    shutil.copytree(host.checkout / "kvorum", next(host.venv.glob("lib/*/site-packages")) / "kvorum")
    assert host.make() == "Installing kvorum into .venv\n", "a copy from `pip install .` would hide edits"


@pytest.mark.rotating
@pytest.mark.parametrize("cause", ["failed installation", "deleted Python", "old Python", "other Python", "move"])
def test_broken_environment_is_rebuilt_and_other_files_in_it_stay(host, cause):
    if cause == "failed installation":
        (host.checkout / "offline").touch()
        assert "no network" in host.make(status=2)
        (host.checkout / "offline").unlink()
    else:
        host.make()
    (host.venv / "lib/stale").touch()
    (host.venv / "requirements.txt").touch()
    if cause == "move":
        host.checkout = host.checkout.rename(host.checkout.with_name("moved"))
    elif cause.endswith("Python"):
        change = UNUSABLE["is Python 3.9"] if cause == "old Python" else "sys._base_executable = '/other'"
        (host.venv / "bin/python").unlink()
        (host.venv / "bin/python").symlink_to("missing" if cause == "deleted Python" else host.add_python("p", change))
    assert "Creating .venv" in host.make("PYTHON=python3" if cause == "other Python" else "PYTHON=")
    assert not (host.checkout / ".venv/lib/stale").exists() and host.make() == ""
    assert "Kept the files" in host.make(target="clean")
    (host.checkout / ".venv/requirements.txt").unlink()
    host.make(target="clean")
    assert not (host.checkout / ".venv").exists()


def test_environment_behind_a_symbolic_link_is_built_and_cleaned(host, tmp_path):
    (tmp_path / "other disk").mkdir()
    host.venv.symlink_to(tmp_path / "other disk")
    for _ in range(2):
        assert "Creating .venv" in host.make()
        host.make(target="clean")
        assert not list(host.venv.iterdir())
    assert "without spaces" in host.make(f"VENV={tmp_path}/other disk", status=2)


def test_failed_download_names_the_packages_to_install(host):
    host.python.unlink()
    host.add("uv", "exit 1")
    assert "The download failed. Install Python 3.14" in host.make(status=2)


@pytest.mark.parametrize("target", [".venv/installed", "clean", "upgrade"])
def test_directory_that_is_not_an_environment_is_never_deleted(host, target):
    (host.venv / "lib").mkdir(parents=True)
    (host.venv / "lib/data").touch()
    assert ".venv is not a virtual environment" in host.make(target=target, status=2)
    assert [path.name for path in host.venv.rglob("*")] == ["lib", "data"]


def test_lint_ignores_the_output_of_pip_also_without_git(tmp_path):
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    (tmp_path / "build/lib").mkdir(parents=True)
    (tmp_path / "build/lib/copy.py").write_text("import os\n")
    run([sys.executable, "-m", "ruff", "check", "."], cwd=tmp_path)
