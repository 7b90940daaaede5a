"""Runs members of earlier releases, taken from the git history, with the current interpreter and libraries."""

import subprocess
from pathlib import Path

import pytest

from loadtest.harness.launcher import Server

REPOSITORY = Path(__file__).parents[2]

WITHOUT_AUTH = "cc170d0"
PREVIOUS = "4bacb9e"
"""Both call themselves 0.1.0."""

WITH_V2 = "0bc06fb"
"""Release 0.7.0."""

WITH_PARKING = "b92d90c"
"""Release 0.12.0."""

WITH_JOIN = "746a44b"
"""Release 0.16.2."""


def export_source_tree(commit: str, directory: Path) -> Path:
    """The source tree of a commit. Skips the test in a checkout without that history."""
    tree = directory / commit
    git = ["git", "-C", str(REPOSITORY)]
    if not (REPOSITORY / ".git").exists() or subprocess.run([*git, "cat-file", "-e", commit], check=False).returncode:
        pytest.skip(f"the git history lacks commit {commit}")
    tree.mkdir()
    archive = subprocess.check_output([*git, "archive", commit, "kvorum", "node", "proxy", "gateway"])
    subprocess.run(["tar", "-x", "-C", tree], input=archive, check=True)
    if not (tree / "kvorum" / "node").exists():  # the launcher runs this module
        (tree / "kvorum" / "node.py").write_text(
            "import runpy\nrunpy.run_module('node', run_name='__main__', alter_sys=True)\n"
        )
    return tree


def use_source_tree(member: Server, tree: Path | None) -> None:
    """From its next start the member runs that tree; None selects the current code."""
    member.environment = {"PYTHONPATH": str(tree), "PYTHONSAFEPATH": "1", "PYTHONPYCACHEPREFIX": ""} if tree else {}


def release_of(member: Server) -> str:
    """The release that the member logged at its last start."""
    return str(member.log_records("kvorum-version")[-1]["kvorum-version"])
