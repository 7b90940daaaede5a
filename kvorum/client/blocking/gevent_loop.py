"""The event loop of blocking clients in a program that gevent has patched."""

import gevent
from gevent.selectors import GeventSelector

from kvorum.client.blocking.green_loop import GreenLibrary, GreenLoop


def _raise_in_main(error: BaseException) -> None:
    hub = gevent.get_hub()
    hub.loop.run_callback(hub.handle_system_error, type(error), error)


class GeventLoop(GreenLoop):
    def __init__(self) -> None:
        super().__init__(
            GreenLibrary("gevent", GeventSelector, gevent.spawn, gevent.getcurrent, gevent.get_hub, _raise_in_main)
        )
