"""The lowest versions that the package allows, as constraints for pip."""

from pathlib import Path

import pytest

from ops.lowest_versions import lowest_constraints


def test_each_requirement_is_pinned_to_the_low_end_of_its_range() -> None:
    project = '[project]\ndependencies = ["h11>=0.14,<0.17", "rocksdict==0.3.29", "google-crc32c>=1.6"]\n'
    assert lowest_constraints(project) == ["h11==0.14", "rocksdict==0.3.29", "google-crc32c==1.6"]


def test_requirement_without_lower_bound_is_rejected() -> None:
    with pytest.raises(ValueError, match="h11<1 has no lower version bound"):
        lowest_constraints('[project]\ndependencies = ["h11<1"]\n')


def test_every_dependency_has_a_lower_bound_and_is_in_constraints_txt() -> None:
    """A package that is missing from the lock would be installed in its latest version."""
    root = Path(__file__).parents[2]
    needed = {
        line.partition("==")[0].lower().replace("_", "-")
        for line in lowest_constraints((root / "pyproject.toml").read_text())
    }
    lines = (root / "constraints.txt").read_text().splitlines()
    locked = {line.partition("==")[0].lower().replace("_", "-") for line in lines if not line.startswith("#")}
    assert needed <= locked
