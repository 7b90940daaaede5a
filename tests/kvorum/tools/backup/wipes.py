"""Fills a backup's source, and replaces it with another cluster."""

import os
import re

import pytest

is_running = pytest.mark.parametrize("is_running", [True, False], ids=["running", "stopped"])


def fill(world, count, value=b"real"):
    return [world.write("", b"%03d" % number, value) for number in range(count)][-1]


async def wipe(world, follow, wiped, is_running):
    """A running backup sees no failed call in between. The caller writes before it next waits."""
    if not is_running:
        await follow.stop()
    world.endpoints["0"] = wiped
    world.records.pop("")


def token_in(text):
    return re.search(r"--confirm-source=(\w+)", text)[1]


def start_application(world, writes):
    """Each letter is a write with a constant (c) or a random (r) value."""
    for number, kind in enumerate(writes):
        world.write("", b"start/%d" % number, os.urandom(8) if kind == "r" else b"constant")
