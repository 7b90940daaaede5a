"""Clients of the v2 API that write, read and watch through the faults, and the check of what they saw."""

import contextlib
import itertools
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException

from loadtest.harness.launcher import wait_until
from tests.linearizability import v2 as model
from tests.v2 import V2

TIMEOUT_S = 2.0
DEADLINE_S = 60.0
MEAN_PAUSE_S = 0.02
MAX_LAG = 500
"""Writers wait for a watcher that is this far behind, so that the event window always has its next event."""

WATCHED = (("", True), ("", True), ("/d", True), ("/d/x", False))
"""The first watch supplies the log."""
SENTINEL_KEY = "/d/x"
"""The last write, which all watches get."""
CONNECTION_ERRORS = (OSError, HTTPException)


class V2Clients:
    """Starts its threads on construction. `finish` stops them, and `verify` checks their history."""

    def __init__(self, addresses, seed, workers=2):
        self._addresses = list(addresses)
        self._seed = seed
        self._stop = threading.Event()
        self._abandon = threading.Event()
        self._sentinel_index = 0
        self.history = model.History(watches=[model.Watch(*watched) for watched in WATCHED])
        self._threads = ThreadPoolExecutor(workers + len(WATCHED))
        self._workers = [self._threads.submit(self._run_worker, number) for number in range(workers)]
        self._watchers = [self._threads.submit(self._run_watcher, number) for number in range(len(WATCHED))]

    def _call(self, client, call):
        operation = model.Operation(call, time.time())
        with contextlib.suppress(*CONNECTION_ERRORS):
            try:
                response = client.call(call.method, f"keys{call.path}", call.params)
            except ConnectionRefusedError:  # it certainly has no effect
                return operation
            operation.finish(time.time(), response.index, response.json)
        self.history.operations.append(operation)
        return operation

    def _run_worker(self, number):
        rng = random.Random(f"v2 worker {self._seed} {number}")
        workload = model.Workload(number, rng, all_visible=True)
        newest = 0
        while not self._stop.wait(MEAN_PAUSE_S):
            with V2(rng.choice(self._addresses), timeout=TIMEOUT_S) as client:
                while not self._stop.wait(rng.expovariate(1 / MEAN_PAUSE_S)) and rng.random() > 0.01:
                    if newest - min(watch.next_index for watch in self.history.watches) > MAX_LAG:
                        continue
                    operation = self._call(client, workload.next_call())
                    if operation.response is None:
                        break
                    newest = max(newest, operation.index)
                    workload.on_response(operation.response)

    def _run_watcher(self, number):
        """Each request resumes after the last event, at any member."""
        rng = random.Random(f"v2 watcher {self._seed} {number}")
        watch = self.history.watches[number]

        def is_done():
            return 0 < self._sentinel_index < watch.next_index or self._abandon.is_set()

        while not is_done():
            client = V2(rng.choice(self._addresses), timeout=TIMEOUT_S / 2)
            try:
                with client.open(f"keys{watch.path}", watch.params(stream=rng.random() < 0.5)) as response:
                    while not is_done() and (event := response.next()) and event.get("errorCode") != model.INTERNAL:
                        assert response.status == 200, event
                        watch.events.append(event)
                        if number == 0:
                            self.history.log[model.index_of(event)] = (event, time.time())
                        if rng.random() < 0.02:
                            break
            except CONNECTION_ERRORS:
                self._abandon.wait(MEAN_PAUSE_S)

    def _call_until_response(self, addresses, make_call):
        operations, addresses = [], itertools.cycle(addresses)

        def attempt():
            with V2(next(addresses), timeout=TIMEOUT_S) as client:
                operations.append(self._call(client, make_call()))
            return operations[-1].response is not None

        wait_until(attempt, "a v2 response", DEADLINE_S)
        return operations[-1]

    def finish(self):
        """Waits for all TTLs to end, lists the tree at every member, and lets the watches reach a last write."""
        self._stop.set()
        listing = model.EVERYTHING._replace(params=model.EVERYTHING.params | {"quorum": "true"})
        try:
            for worker in self._workers:
                worker.result(DEADLINE_S)
            for address in self._addresses:
                wait_until(
                    lambda address=address: (
                        "expiration" not in str(self._call_until_response([address], lambda: listing).response)
                    ),
                    "all v2 TTLs to end",
                    DEADLINE_S,
                )
            sentinels = (model.Call("PUT", SENTINEL_KEY, {"value": f"mark-{number}"}) for number in itertools.count())
            self._sentinel_index = self._call_until_response(self._addresses, lambda: next(sentinels)).index
            for watcher in self._watchers:
                watcher.result(DEADLINE_S)
        finally:
            self._abandon.set()
            self._threads.shutdown()

    def verify(self):
        """Writes with an unknown outcome may still follow the sentinel, so the history is cut there."""
        history = self.history
        history.log = {index: entry for index, entry in history.log.items() if index <= self._sentinel_index}
        for watch in history.watches:
            watch.events = [event for event in watch.events if model.index_of(event) <= self._sentinel_index]
            watch.complete = True
        unknown = sum(operation.response is None for operation in history.operations)
        print(f"v2: {len(history.operations)} calls, {unknown} with an unknown outcome, {len(history.log)} events")
        problems = model.check(history)
        assert not problems, "\n".join(problems[:10])
