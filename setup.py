"""Repairs the symbolic links in kvorum/ before setuptools finds packages. The rest is in pyproject.toml.

Zip files, and clones without core.symlinks, store a link as a text file that holds its target. The package would then
be built without the servers, and without an error.
"""

import shutil
from pathlib import Path

from setuptools import setup

for name in ("gateway", "monitoring", "node", "proxy", "systemd"):
    link = Path("kvorum", name)
    if link.is_file():
        target = link.read_text()
        link.unlink()
        try:
            link.symlink_to(Path(target), target_is_directory=True)
        except OSError:  # on Windows, creating links is a privilege
            shutil.copytree(link.parent / target, link)

setup()
