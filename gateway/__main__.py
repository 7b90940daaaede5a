"""Entry point for `python -m gateway`, equivalent to `kvorum gateway`."""

import sys

from kvorum.gateway.command import run

sys.exit(run(sys.argv[1:], "python -m gateway"))
