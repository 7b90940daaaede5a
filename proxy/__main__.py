"""Entry point for `python -m proxy`, equivalent to `kvorum grpc-proxy`."""

import sys

from kvorum.proxy.server.command import main

if __name__ == "__main__":
    main(sys.argv[1:])
