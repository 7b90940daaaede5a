"""Runs members of earlier releases, taken from the git history, with the current interpreter and libraries."""

import socket
from pathlib import Path

import pytest

from kvorum.base.runtime.platforms import unsent_limit_option
from loadtest.harness import source_trees
from loadtest.harness.launcher import Server

WITH_AUTH = "4bacb9e"
"""Release 0.1.0."""

WITH_V2 = "0bc06fb"
"""Release 0.7.0."""

WITH_PARKING = "b92d90c"
"""Release 0.12.0."""

WITH_JOIN = "746a44b"
"""Release 0.16.2."""

WITH_IDENTITIES = "1387344d"
"""Release 0.25.0."""

WITH_REVOKED_NAMES = "ab7aa8a"
"""Release 0.27.0."""

OLDEST_ROLLING = "e81351e9"
"""Release 0.31.0, the first from which rolling upgrades are promised."""

BEFORE_BATCHED_RENEWALS = "3545f161"
"""Release 0.34.0."""

BEFORE_REVISION_RAISE = "cca9303e"
"""Release 0.36.0, which also lacks released names."""

LAST_RELEASE = "228eea81"
LAST_VERSION = "0.42.0"
"""The release before the one in the checkout. Raise both with the first change after a release."""


def export_source_tree(commit: str, directory: Path) -> Path:
    """The source tree of a commit. Skips the test in a checkout without that history."""
    if not source_trees.has_commit(commit):
        pytest.skip(f"the git history lacks commit {commit}")
    tree = source_trees.export(commit, directory / commit)
    if not hasattr(socket, "TCP_NOTSENT_LOWAT"):  # The first release needs this name, which conda's Python lacks.
        (tree / "sitecustomize.py").write_text(f"import socket\nsocket.TCP_NOTSENT_LOWAT = {unsent_limit_option()}\n")
    return tree


def use_source_tree(member: Server, tree: Path | None) -> None:
    """From its next start the member runs that tree; None selects the current code."""
    member.environment = source_trees.environment(tree)


def release_of(member: Server) -> str:
    """The release that the member logged at its last start."""
    return str(member.log_records("kvorum-version")[-1]["kvorum-version"])
