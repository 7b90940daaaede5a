"""Entry point for `python -m proxy`, equivalent to `kvorum grpc-proxy`."""

import sys

from kvorum.base.runtime.utf8 import use_utf8
from kvorum.proxy.server.command import main

if __name__ == "__main__":
    use_utf8()
    main(sys.argv[1:])
