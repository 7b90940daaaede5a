"""Advice on installing an extra, which the archive cannot add to itself."""

import shlex
import sys
from pathlib import Path


def archive_advice(extra: str) -> str | None:
    """The commands that make an environment from the archive's Python and wheel. None outside an archive."""
    root = Path(sys.prefix).parent
    wheel = next(root.glob("kvorum-*.whl"), None) if (root / "COMPONENTS.txt").is_file() else None
    if wheel is None:
        return None
    # The environment gets a copy of Python, because an upgrade deletes old releases.
    return (
        f"the archive lacks it. Create an environment, and use the commands in kvorum-{extra}/bin: "
        f"mkdir kvorum-{extra} && cp -RP {shlex.quote(sys.prefix)} kvorum-{extra}/python && "
        f"kvorum-{extra}/python/bin/python -m venv kvorum-{extra} && "
        f"kvorum-{extra}/bin/pip install {shlex.quote(f'{wheel}[s3,loadtest,{extra}]')}"
    )
