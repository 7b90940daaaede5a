"""The program `kvorumctl`."""

from kvorum.cli.commands import main as run
from kvorum.ctl.commands import ROOT
from kvorum.runtime.lazy_imports import leave_for_later


def main() -> None:
    """Run the process's command line; does not return."""
    leave_for_later()
    run(ROOT)


if __name__ == "__main__":
    main()
