"""The entry point of `kvorumctl`."""

import gc
import os
from typing import Final

from kvorum.base.runtime.importer import install_importer

GC_THRESHOLD: Final = 50_000
"""More objects than the imports of a short command create, so that it never collects garbage."""


def main() -> None:
    gc.set_threshold(GC_THRESHOLD)
    install_importer()
    from kvorum.base.cli.main import main as run
    from kvorum.base.runtime.lazy_imports import defer_unused_imports

    defer_unused_imports()
    if (os.environ.get("KVORUMCTL_API") or os.environ.get("ETCDCTL_API")) == "2":
        from kvorum.ctl.v2 import commands, main

        run(commands.ROOT, main.run)
    else:
        from kvorum.ctl.commands import ROOT

        run(ROOT)


if __name__ == "__main__":
    main()
