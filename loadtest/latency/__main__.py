import sys

from loadtest.latency.runner import main

sys.exit(main(sys.argv[1:]))
