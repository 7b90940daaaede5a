"""The entry point of `kvorumctl`."""

import os
import sys

from kvorum.base.runtime.utf8 import use_utf8
from kvorum.tools.short_process import prepare_short_process


def main() -> None:
    use_utf8()
    prepare_short_process()
    from kvorum.base.cli.main import main as run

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
