"""Creates the event loop of a server that uses the loop's default executor."""

import asyncio
import concurrent.futures
import os

import uvloop

from kvorum.base.runtime.platforms import if_supported


def new_server_loop() -> asyncio.AbstractEventLoop:
    """The default executor takes its size from sched_getaffinity(2), and fails without it."""
    loop = uvloop.new_event_loop()
    with if_supported():
        os.sched_getaffinity(0)
        return loop
    loop.set_default_executor(concurrent.futures.ThreadPoolExecutor(max_workers=8))
    return loop
