"""An alias of `python -m loadtest.latency logins`."""

import sys

from loadtest.latency.runner import main

if __name__ == "__main__":
    sys.exit(main(["logins", *sys.argv[1:]]))
