"""Locust users that call a cluster through grpcio, as real clients do. Import this package only under locust.

grpcio blocks in C, which gevent cannot patch. Its gevent support, enabled below, waits in gevent's thread pool instead
and passes the results to the greenlets. This costs the generator about 200 us of CPU per call and 70 us per event.
"""

import gevent
import grpc.experimental.gevent
from gevent import monkey

_THREADS = 20_000
"""The thread pool limit. Each streaming channel and each unary call occupies a thread; with gevent's default of 10,
calls would block indefinitely behind 10 idle streams."""

assert monkey.is_module_patched("socket"), "these users run under locust, which patches the standard library first"
grpc.experimental.gevent.init_gevent()
gevent.get_hub().threadpool.maxsize = _THREADS
