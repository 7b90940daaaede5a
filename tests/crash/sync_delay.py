"""A slow or hung WAL disk for a real member. Test disks are so fast that most syncs take the inline path."""

import os
import random
from pathlib import Path

from loadtest.harness.launcher import Server

HOOK = Path(__file__).with_name("sync_hook")


class SyncDelay:
    """Takes effect at the member's next start; the delay can then be changed while it runs."""

    def __init__(self, member: Server) -> None:
        self._control = member.log_path.with_name("sync-delay")
        self.set(0.0)
        path = os.pathsep.join(filter(None, [str(HOOK), os.environ.get("PYTHONPATH")]))
        member.environment |= {"PYTHONPATH": path, "KVORUM_SYNC_DELAY_FILE": str(self._control)}

    def set(self, seconds: float) -> None:
        """Also applies to the sync in flight. With `math.inf` syncs hang."""
        written = self._control.with_suffix(".new")
        written.write_text(str(seconds))
        written.replace(self._control)

    def set_for_round(self, number: int, rng: random.Random) -> None:
        """Every other round has the latency of a cloud disk."""
        self.set(0.0 if number % 2 else rng.uniform(0.001, 0.005))
