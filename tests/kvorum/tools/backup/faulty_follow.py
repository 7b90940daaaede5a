"""`kvorumctl ARGUMENTS` with a store that fails, loses responses, and kills the process at its call number STEPS.

python -m tests.kvorum.tools.backup.faulty_follow SEED STEPS ARGUMENTS
"""

import os
import random
import signal
import sys

from kvorum.ctl.admin import backups
from kvorum.ctl.command import main
from kvorum.tools.backup.interfaces import StoreUnavailable


class FaultyStore:
    def __init__(self, store, rng, steps):
        self._store = store
        self._rng = rng
        self._steps = steps

    def _step(self):
        self._steps -= 1
        if not self._steps:
            os.kill(os.getpid(), signal.SIGKILL)
        if self._rng.random() < 0.04:
            raise StoreUnavailable("injected")

    def __getattr__(self, name):
        async def call(*arguments):
            self._step()
            result = await getattr(self._store, name)(*arguments)
            self._step()
            return result

        return call

    async def names(self, directory):
        self._step()
        async for name in self._store.names(directory):
            yield name


if __name__ == "__main__":
    seed = int(sys.argv.pop(1))
    steps = int(sys.argv.pop(1))
    open_store = backups.open_store
    backups.open_store = lambda url, **options: FaultyStore(open_store(url, **options), random.Random(seed), steps)
    main()
