"""The entry point of `kvorumctl`."""

from kvorum.cli.commands import main as run
from kvorum.ctl.commands import ROOT
from kvorum.runtime.lazy_imports import defer_unused_imports


def main() -> None:
    """Run the process's command line; does not return."""
    defer_unused_imports()
    run(ROOT)


if __name__ == "__main__":
    main()
