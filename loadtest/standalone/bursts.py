"""An alias of `python -m loadtest.latency bursts`."""

import sys

from loadtest.latency.runner import main

if __name__ == "__main__":
    sys.exit(main(["bursts", *sys.argv[1:]]))
