"""An alias of `python -m loadtest.latency slow-watcher`."""

import sys

from loadtest.latency.runner import main

if __name__ == "__main__":
    sys.exit(main(["slow-watcher", *sys.argv[1:]]))
