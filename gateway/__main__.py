"""Entry point for `python -m gateway`, equivalent to `kvorum gateway`."""

import sys

from kvorum.base.runtime.requirements import GATEWAY, exit_unless_supported
from kvorum.base.runtime.utf8 import use_utf8
from kvorum.gateway.command import run

use_utf8()
exit_unless_supported(GATEWAY)
sys.exit(run(sys.argv[1:], "python -m gateway"))
