"""The entry point of `kvorumctl`."""

import gc
import os
import sys
from typing import Final

from kvorum.base.runtime.importer import install_importer
from kvorum.base.runtime.utf8 import use_utf8

GC_THRESHOLD: Final = 50_000
"""More objects than the imports of a short command create, so that it never collects garbage."""


def main() -> None:
    use_utf8()
    gc.set_threshold(GC_THRESHOLD)
    install_importer()
    from kvorum.base.cli.main import main as run
    from kvorum.base.runtime.lazy_imports import defer_unused_imports

    defer_unused_imports()
    if "follow" in sys.argv:  # `backup follow` and `replica follow` run as services
        from kvorum.base.runtime.pinned_code import pin_code

        pin_code()
    if (os.environ.get("KVORUMCTL_API") or os.environ.get("ETCDCTL_API")) == "2":
        from kvorum.ctl.v2 import commands, main

        run(commands.ROOT, main.run)
    else:
        from kvorum.ctl.commands import ROOT

        run(ROOT)


if __name__ == "__main__":
    main()
