"""The run directory: where the sockets between the processes of one generation lie.

It lies in the data directory, which is there as long as the member can live, and elsewhere only if that takes no
sockets or is full. `member/run` is a link to the one in use, so that whoever holds the data directory's lock can remove
what a killed member left behind.
"""

import errno
import os
import shutil
from collections.abc import Mapping
from pathlib import Path

from kvorum.runtime.socket_dir import PREFIX, SocketDir, make_socket_dir, shared_places


def make_run_dir(data_dir: str, environ: Mapping[str, str] = os.environ) -> SocketDir:
    """Make a directory of a new name, and remove the one that the data directory still links to. Raises OSError."""
    member = Path(data_dir) / "member"
    link = member / "run"
    _remove_linked(link)
    run_dir = make_socket_dir([member, *shared_places(environ)])
    try:
        link.symlink_to(run_dir.path.name if run_dir.path.parent == member.absolute() else run_dir.path)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):  # a full disk ends nothing; what a kill leaves may stay
            run_dir.remove()
            raise
    return run_dir


def remove_run_dir(data_dir: str, run_dir: SocketDir) -> None:
    """Remove a generation's directory. If it cannot be removed it stays, and is found again through the link."""
    run_dir.remove()
    if not os.path.lexists(run_dir.path):
        (Path(data_dir) / "member" / "run").unlink(missing_ok=True)


def _remove_linked(link: Path) -> None:
    try:
        path = link.parent / link.readlink()
    except FileNotFoundError:
        return
    try:
        own = path.lstat().st_uid == os.geteuid()
    except OSError:  # gone with its place, or out of reach: it was made by another user, or for another
        own = False
    if own and path.name.startswith(PREFIX):
        shutil.rmtree(path, ignore_errors=True)
    link.unlink()
