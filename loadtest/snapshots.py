"""An alias of `python -m loadtest.latency snapshots`."""

import sys

from loadtest.latency.runner import main

if __name__ == "__main__":
    sys.exit(main(["snapshots", *sys.argv[1:]]))
