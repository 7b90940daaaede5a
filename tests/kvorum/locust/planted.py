"""A locustfile that runs another until its statistics meet a condition, optionally with a planted fault.

`runs.py` configures it through the environment. Tests never import it: locust would patch their process.
"""

import asyncio
import atexit
import json
import os
import runpy
import signal
import sys
import time

import gevent
import locust.runners
import locust.stats
from locust import events
from locust.rpc import Message

from kvorum.locust import run as run_module
from kvorum.locust.client import ReportingCore
from kvorum.locust.scenario import Scenario
from kvorum.locust.streams import WatchStream
from kvorum.locust.worker import Worker
from kvorum.pb import rpc_pb2 as rpc

CONFIG = json.loads(os.environ["PLANTED"])
locust.runners.WORKER_REPORT_INTERVAL = 0.2

user_classes = {
    name: value
    for name, value in runpy.run_path(CONFIG["locustfile"]).items()
    if isinstance(value, type) and issubclass(value, locust.User)
}
globals().update(user_classes)


@events.test_start.add_listener
def await_condition(environment, **_):
    def count(name):
        if name == "failures":
            return environment.stats.total.num_failures
        return sum(entry.num_requests for entry in environment.stats.entries.values() if entry.name == name)

    def poll():
        for stage in CONFIG["stages"]:
            while any(count(name) < minimum for name, minimum in stage.items()):
                gevent.sleep(0.05)
            print("stage reached", file=sys.stderr, flush=True)
        if CONFIG["quits"]:
            environment.runner.quit()

    if isinstance(environment.runner, locust.runners.WorkerRunner):
        print(f"worker pid {os.getpid()}.", file=sys.stderr, flush=True)
    else:
        gevent.spawn(poll)


def drop_events_without_writer(choose):
    """On workers without a writer, `choose(earlier, message)` returns the event response to deliver, if any."""
    on_reply, earlier = WatchStream.on_reply, {}

    def faulty(stream, message):
        if (
            rpc.WatchResponse.FromString(message).events
            and not stream.run.environment.runner.user_classes_count["Writer"]
        ):
            received = earlier.setdefault(stream, [])
            messages = choose(received, message)
            received.append(message)
        else:
            messages = [message]
        for each in messages:
            on_reply(stream, each)

    WatchStream.on_reply = faulty


def lose_first_event():
    drop_events_without_writer(lambda earlier, message: [message] if earlier else [])


def lose_last_event():
    """Each response is held back until the next one arrives."""
    check = Scenario.check

    def check_without_long_wait(scenario):
        # Only the wait for the lost event is shortened. The earlier wait for calls must outlast a paused server.
        run_module.SETTLE_S = 1.0
        check(scenario)

    Scenario.check = check_without_long_wait
    drop_events_without_writer(lambda earlier, message: earlier[-1:])


def repeat_events():
    drop_events_without_writer(lambda earlier, message: [message, message])


def rewrite_ranges(rewrite):
    call_as = ReportingCore.call_as

    async def faulty(core, name, method, request, **options):
        reply = await call_as(core, name, method, request, **options)
        if isinstance(reply, rpc.RangeResponse):
            rewrite(name, reply)
        return reply

    ReportingCore.call_as = faulty


def hang_first_read():
    run_module.SETTLE_S = 1.0
    call, hung = ReportingCore._call, []

    async def faulty(core, name, *arguments, **options):
        if name == "Range" and not hung:
            hung.append(asyncio.Event())
            await hung[0].wait()
        return await call(core, name, *arguments, **options)

    ReportingCore._call = faulty


def ignore_lock_predecessors():
    rewrite_ranges(lambda name, reply: name == "Range (who is before)" and reply.ClearField("kvs"))


def read_stale_on_second_worker():
    """That worker only reads, and always at its first revision. Only the other worker's writes reveal it."""
    first = []

    @events.test_start.add_listener
    def plant(environment, **_):
        if getattr(environment.runner, "worker_index", 0) == 1:
            user_classes["Caller"].on_start = lambda user: setattr(
                user.load, "options", type(user.load.options)(**vars(user.load.options) | {"read_ratio": 1})
            )
            rewrite_ranges(
                lambda _, reply: (first.append(reply.header.revision), setattr(reply.header, "revision", first[0]))
            )


def offset_clocks():
    """Each forked worker's clocks are an hour ahead of the previous one's."""
    forks = []

    def offset():
        for name in ("time", "monotonic", "perf_counter"):
            clock = getattr(time, name)
            setattr(time, name, lambda clock=clock: clock() + 3600 * len(forks))
        sys.modules["locust.user.wait_time"].perf_counter = time.perf_counter

    os.register_at_fork(before=lambda: forks.append(None), after_in_child=offset)


def delay_first_sync_on_second_worker():
    """Its users start, and receive the other worker's events, before it has reported to the master."""

    @events.test_start.add_listener
    def plant(environment, **_):
        if getattr(environment.runner, "worker_index", 0) == 1:
            sync = Worker._sync

            def delayed(worker):
                Worker._sync = sync
                gevent.sleep(1)
                sync(worker)

            Worker._sync = delayed


def terminate_before_first_sync():
    """Each worker gets SIGTERM when its users have started, before any reply of the master has named the run."""
    on_reply, held_until = Worker._on_reply, []

    def delayed(worker, msg, **arguments):
        if msg.data["run_id"] is not None and not held_until:
            held_until.append(time.monotonic() + 1)
            gevent.spawn_later(0.3, os.kill, os.getpid(), signal.SIGTERM)
        if not held_until or time.monotonic() > held_until[0]:
            on_reply(worker, msg, **arguments)

    Worker._on_reply = delayed


def log_messages():
    serialize = Message.serialize

    def logged(message):
        print("message", message.type, message.data, file=sys.stderr, flush=True)
        return serialize(message)

    Message.serialize = logged


def linger_at_exit():
    """As when the master waits for slow workers: the CSV writer gets another round."""
    locust.stats.CSV_STATS_INTERVAL_SEC = 0.05
    atexit.register(gevent.sleep, 0.1)


def omit_run_id_from_prefix():
    initialize = run_module.Run.__init__

    def faulty(run, *arguments):
        initialize(run, *arguments)
        run.prefix_text, run.prefix = run.options.prefix, run.options.prefix.encode()

    run_module.Run.__init__ = faulty


def burn_cpu():
    @events.request.add_listener
    def burn(**_):
        until = time.process_time() + 0.02
        while time.process_time() < until:
            pass


for fault in CONFIG["faults"]:
    globals()[fault]()
