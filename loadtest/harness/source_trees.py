"""Source trees from the git history, which servers run with the current interpreter and libraries."""

import subprocess
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
_GIT = ("git", "-C", str(REPOSITORY))


def has_commit(commit: str) -> bool:
    return (REPOSITORY / ".git").exists() and not subprocess.call([*_GIT, "cat-file", "-e", commit])


def export(commit: str, tree: Path) -> Path:
    tree.mkdir()
    archive = subprocess.check_output([*_GIT, "archive", commit, "kvorum", "node", "proxy", "gateway"])
    subprocess.run(["tar", "-x", "-C", tree], input=archive, check=True)
    if not (tree / "kvorum" / "node").exists():  # the launcher runs this module
        (tree / "kvorum" / "node.py").write_text(
            "import runpy\nrunpy.run_module('node', run_name='__main__', alter_sys=True)\n"
        )
    return tree


def environment(tree: Path | None) -> dict[str, str]:
    """The variables with which a server runs that tree; None selects the current code."""
    return {"PYTHONPATH": str(tree), "PYTHONSAFEPATH": "1", "PYTHONPYCACHEPREFIX": ""} if tree else {}
