"""Under any failures of proxy, clients and members, every watcher gets each of its revisions once, in order and whole;
nothing after its cancel; and correct `created` and progress responses."""

from __future__ import annotations

from itertools import cycle
from random import Random
from typing import cast

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvorum import errors
from kvorum.base.protocol import watch_replies
from kvorum.proxy.watch import batch, buffer, requests, session, upstream_stream
from tests.node.watch.assembly import World
from tests.node.watch.client_steps import create_identical, finish, play
from tests.node.watch.oracle import StreamOracle
from tests.proxy.watch.assembly import ProxyWorld, set_step_watches, slow_clock
from tests.proxy.watch.invariants import check_invariants
from tests.seeds import rounds

pytestmark = [pytest.mark.rounds, pytest.mark.slow]

OPERATIONS = [
    *("put", "put", "put", "put", "txn", "txn", "delete", "compact"),
    *("create", "create", "create_alike", "create_alike", "cancel", "progress", "progress", "read", "read", "leave"),
    *("soon", "soon", "calls", "calls", "requests", "requests", "member", "member", "replies", "replies"),
    *("time", "time", "run", "run", "lose", "down", "up", "up", "switch", "stall", "go"),
    *("retire", "stop"),
]

# A stream's high-water mark, and the buffer limits per group and in total: ample, or always reached.
SIZES = [(1 << 20, 1 << 20, 1 << 20), (300, 1 << 20, 1 << 20), (200, 600, 1 << 20), (200, 1 << 20, 1500), (150, 0, 0)]

step = st.tuples(st.sampled_from(OPERATIONS), st.integers(0, 255), st.integers(0, 255), st.integers(0, 31))


@pytest.fixture(autouse=True, params=["at once", "in steps"])
def small_limits(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Small enough that every limit is reached."""
    if request.param == "in steps":
        set_step_watches(monkeypatch, 1)
        monkeypatch.setattr(Script, "is_slow", True)
    monkeypatch.setattr(watch_replies, "CHUNK_BYTES", 100)
    monkeypatch.setattr(batch, "FRAGMENT_BYTES", 300)
    monkeypatch.setattr(upstream_stream, "SEND_BYTES", 50)
    monkeypatch.setattr(session, "BUSY_BYTES", 300)
    monkeypatch.setattr(requests, "MAX_BATCH_REQUESTS", 3)
    monkeypatch.setattr(requests, "RANGES_PER_TXN", 2)


class Script:
    """Plays a list of steps."""

    is_slow = False
    """Whether each step of long work takes an iteration of the proxy's event loop."""

    def __init__(self, mark_bytes: int, buffer_bytes: int, total_buffer_bytes: int) -> None:
        self.world = ProxyWorld(fronts=2, ring_bytes=2500)
        if self.is_slow:
            self.world.work_time = slow_clock()
        self.world.upstream.max_txn_ranges = 1 if buffer_bytes == 600 else 128
        self.world.pools.events.max_bytes = total_buffer_bytes
        self.mark_bytes = mark_bytes
        self.tokens = cycle("abacd")
        self.retired = []
        self.streams = [self.open(), self.open(), self.open()]

    def open(self) -> StreamOracle:
        return StreamOracle(cast(World, self.world), self.world.open(self.mark_bytes, {"token": (next(self.tokens),)}))

    def play(self, name: str, a: int, b: int, c: int) -> None:
        world = self.world
        upstream = world.upstream
        stream = self.streams[a % 3]
        match name:
            case "create_alike":
                create_identical(stream, 3, b % 3)
            case "leave":
                if c < 8:
                    assert stream.client.handler is not None
                    stream.client.handler.on_cancel(None)
                    self.streams[a % 3] = self.open()
            case "retire":
                if c < 8:
                    stream.client.handler.on_retire(errors.STOPPED)
                    self.retired.append(stream.client)
                    self.streams[a % 3] = self.open()
            case "stop":
                if c < 4:
                    self.stop(has_moved=c % 2 == 0)
            case "soon":
                world.step_soon()
            case "calls":
                upstream.step_calls()
            case "requests":
                for end in list(upstream.streams):
                    end.step_requests(1 + b % 3)
            case "member":
                world.step_apply(with_prev=a % 4 != 0)
                world.step_watch(1 + a % 3)
                world.member.step_front(0, 1 + b % 3)
                world.member.step_front(1, c % 3)
            case "replies":
                for end in list(upstream.streams):
                    end.step_replies(1 + b % 3)
            case "time":
                world.jump_clock(b / 400)
            case "run":
                world.run()
            case "lose":
                if c < 16:
                    upstream.disconnect()
            case "down":
                if c < 8:
                    upstream.up = False
                    upstream.disconnect()
            case "up":
                upstream.up = True
            case "switch":
                if c < 16:
                    upstream.switch_endpoint()
            case "stall":
                upstream.stall(True)
            case "go":
                upstream.stall(False)
            case _:
                play(world, stream, name, a, b, c)

    def stop(self, *, has_moved: bool) -> None:
        self.world.hub.stop(errors.STOPPED, has_moved=has_moved)
        while self.world.hub.stop_status is not None:
            self.world.upstream.step_calls()
            assert self.world.step_soon()
        self.retired += [stream.client for stream in self.streams]
        self.streams = [self.open(), self.open(), self.open()]

    def finish(self) -> None:
        world = self.world
        world.upstream.up = True
        world.upstream.stall(False)
        finish(self.streams, lambda: world.pass_time(2.0))
        for stream in self.streams:
            assert stream.client.handler is not None
            stream.client.handler.on_cancel(None)
        world.pass_time(3.0)
        assert all(client.status == errors.STOPPED for client in self.retired)
        hub = world.hub
        assert (world.pools.events.size_bytes, hub.watches, hub.upstream_watches) == (0, 0, 0)
        assert not (hub.groups or hub.sessions or hub.queues or hub.subscribers)
        world.settle()
        assert world.upstream_watches == 0


def play_all(sizes: tuple[int, int, int], steps: list[tuple[str, int, int, int]]) -> None:
    buffer_bytes = buffer.MAX_BUFFER_BYTES
    buffer.MAX_BUFFER_BYTES = sizes[1]  # type: ignore[misc]  # a limit made small
    try:
        script = Script(*sizes)
        for name, a, b, c in steps:
            script.play(name, a, b, c)
            check_invariants([script.world.hub])
        script.finish()
    finally:
        buffer.MAX_BUFFER_BYTES = buffer_bytes  # type: ignore[misc]


@pytest.mark.parametrize("sizes", SIZES, ids=str)
@settings(max_examples=rounds(40), deadline=None, suppress_health_check=list(HealthCheck))
@given(steps=st.lists(step, max_size=80))
def test_random_operations_deliver_every_revision_once_in_order(
    sizes: tuple[int, int, int], steps: list[tuple[str, int, int, int]]
) -> None:
    play_all(sizes, steps)


@pytest.mark.parametrize("seed", range(0, 80, 20))
def test_long_random_histories_deliver_every_revision_once_in_order(seed: int) -> None:
    for number in range(seed, seed + rounds(20)):
        random = Random(number)
        sizes = random.choice(SIZES)
        steps = [
            (random.choice(OPERATIONS), random.randrange(256), random.randrange(256), random.randrange(32))
            for _ in range(random.randrange(100, 400))
        ]
        play_all(sizes, steps)
