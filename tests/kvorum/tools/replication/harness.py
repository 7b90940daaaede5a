"""Runs tests in the simulated world, and brings a replication to the step that they need."""

import asyncio
import functools

from kvorum.pb.operator_pb2 import Attempt, ChangeRequest
from tests.kvorum.tools.replication.world import Process, World, simulate
from tests.seeds import scaled

ROUNDS = scaled(1)


def simulated(test):
    return functools.wraps(test)(lambda **arguments: simulate(test(**arguments)))


def quiet_world(kind):
    world = World(kind)
    world.has_client_load = False
    return world


def write_calls(process):
    return [name for _, name, request in process.calls if name == "Replicate" or getattr(request, "action", 0)]


def before_freeze(world, action):
    change = world.source.Change

    def hooked_change(request):
        if request.action == ChangeRequest.FREEZE:
            action()
        return change(request)

    world.source.Change = hooked_change


async def start_sealed_cutover(world):
    process = Process(world)
    process.stop_source = lambda _: asyncio.sleep(60)
    process.cutover()
    await asyncio.sleep(2)
    assert world.replica.entry.attempt.phase == Attempt.SEALED
    return process
