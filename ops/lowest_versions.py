"""Prints pip constraints that pin each of a member's dependencies to the lowest version that pyproject.toml allows.

    python -m ops.lowest_versions > lowest.txt

Test tools are not pinned, because they require newer versions of each other than their lower bounds. `FOR_TOOLS` has
their requirements on a member's dependencies.
"""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Final

_REQUIREMENT: Final = re.compile(r"(?P<name>[\w.-]+) *(?:==|>=) *(?P<version>[\w.]+)")

FOR_TOOLS: Final = {"protobuf": "7.35.1"}
"""Required by grpcio-tools."""


def lowest_constraints(project: str) -> list[str]:
    """`name==version` lines from the text of a pyproject.toml. Raises ValueError for a requirement without one."""
    lines: list[str] = []
    for requirement in tomllib.loads(project)["project"]["dependencies"]:
        match = _REQUIREMENT.match(requirement)
        if match is None:
            raise ValueError(f"{requirement} has no lower version bound")
        lines.append(f"{match['name']}=={FOR_TOOLS.get(match['name'], match['version'])}")
    return lines


if __name__ == "__main__":
    print("\n".join(lowest_constraints(Path("pyproject.toml").read_text(encoding="utf-8"))))
