"""An alias of `python -m loadtest.latency large-reads`."""

import sys

from loadtest.latency.runner import main

if __name__ == "__main__":
    sys.exit(main(["large-reads", *sys.argv[1:]]))
