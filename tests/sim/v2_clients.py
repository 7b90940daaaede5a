"""Clients of the v2 API. They use the front's real routes, without HTTP's framing."""

from __future__ import annotations

import json
from collections import deque
from functools import partial
from urllib.parse import urlencode

from kvorum.base.wire.exchange import Request
from kvorum.base.wire.peer import NO_PEER
from kvorum.node.apply.v2 import rows, window
from tests.linearizability import v2
from tests.sim.backups import SnapshotContents
from tests.sim.clients import Client, client_latency_s, random_serving_front
from tests.sim.cluster import InvariantViolation

HIGH_WATER_BYTES = 400
"""A response is unwritable while this much is in flight to the client."""

SETTLE_TIMEOUT_S = 20.0


class SimulatedExchange:
    """One HTTP request. `on_json(index, json)` gets each line of the response, and `on_end` is called once."""

    peer = NO_PEER
    whole_body = None

    def __init__(self, client, call, timeout_s, on_json, on_end, read_s=0.0):
        self.method = call.method
        self.target = f"/v2/keys{call.path}?{urlencode(call.params)}"
        self.headers = []
        self.on_disconnect = self.on_writable = None
        self.ended = False
        self._scheduler = client.scheduler
        self._on_json, self._on_end = on_json, on_end
        self._read_s = read_s
        self._index = 0
        self._unread = deque()
        self._is_done = False
        self._generation = client.pick_generation()
        self._front = None
        self._timer = self._scheduler.call_after(timeout_s, self._time_out)
        self._scheduler.call_after(client_latency_s(self._scheduler), self._arrive)

    def _arrive(self):
        front = self._front = random_serving_front(self._scheduler, self._generation)
        if front is None:
            self.lost()
        else:
            self._generation.calls[self] = None
            front.worker.post(lambda: front.serve_v2(Request(self)))

    # the front's side: see Exchange

    @property
    def writable(self):
        return not self.ended and sum(map(len, self._unread)) < HIGH_WATER_BYTES

    def respond(self, status, headers, body):
        self.start(status, headers)
        self.write(body)
        self.finish()

    def start(self, _status, headers):
        self._index = int(dict(headers)[b"X-Etcd-Index"])

    def write(self, chunk):
        if not self.ended:
            if not self._unread:
                self._scheduler.call_after(client_latency_s(self._scheduler) + self._read_s, self._read)
            self._unread.append(chunk)

    def finish(self):
        self.write(b"")
        self.ended = True

    # the client's side

    def _read(self):
        while self._unread and not self._is_done:
            if line := self._unread.popleft():
                self._on_json(self._index, json.loads(line))
            else:
                self._finish_call()
        self._front.worker.post(lambda: self.writable and self.on_writable and self.on_writable())

    def lost(self):
        self._scheduler.call_after(self._scheduler.random.uniform(0.01, 0.3), self._finish_call)

    def _time_out(self):
        if self._front is not None:
            self._front.worker.post(self._disconnect)
        self._finish_call()

    def _disconnect(self):
        if not self.ended:
            self.ended = True
            if self.on_disconnect is not None:
                self.on_disconnect()

    def _finish_call(self):
        if not self._is_done:
            self._is_done = True
            self._timer.cancel()
            if self._generation is not None:
                self._generation.calls.pop(self, None)
            self._on_end()


class V2Client(Client):
    """Writes and reads."""

    def __init__(self, cluster, number):
        super().__init__(cluster, number)
        self._workload = v2.Workload(number, self.random, all_visible=False)

    def send_next_request(self):
        operation = v2.Operation(self._workload.next_call(), self.scheduler.now_s)
        self.cluster_view.v2.operations.append(operation)

        def on_json(index, response):
            operation.finish(self.scheduler.now_s, index, response)
            self._workload.on_response(response)

        def on_end():
            if operation.response is None:
                self.member = None
            self.schedule_next()

        SimulatedExchange(self, operation.call, self.random.choice((1.0, 3.0, 10.0)), on_json, on_end)


class V2Watcher(Client):
    """Watches one path for the whole run, by long polls and streams at changing members."""

    def __init__(self, cluster, number, path, recursive):
        super().__init__(cluster, number)
        self.watch = v2.Watch(path, recursive)
        cluster.v2.watches.append(self.watch)

    def schedule_next(self):
        self.scheduler.call_after(self.random.choice((0.001, 0.001, 0.001, 0.05, 0.5)), self.send_next_request)

    def send_next_request(self):
        random = self.random
        if random.random() < 0.3:
            self.member = None
        call = v2.Call("GET", self.watch.path, self.watch.params(stream=random.random() < 0.5))
        SimulatedExchange(
            self, call, random.uniform(0.5, 4.0), self._on_json, self.schedule_next, random.choice((0, 0, 0.2))
        )

    def _on_json(self, index, response):
        code = response.get("errorCode")
        if code is None:
            self.watch.events.append(response)
        elif code == v2.CLEARED and index - self.watch.next_index >= window.WINDOW_INDEXES:
            self.watch = v2.Watch(self.watch.path, self.watch.recursive, index + 1)
            self.cluster_view.v2.watches.append(self.watch)
        elif code != v2.INTERNAL:
            raise InvariantViolation(f"v2: a watch from {self.watch.next_index} got {response}")

    def is_caught_up(self):
        """Whether it has the last event of its path that is not a refresh."""
        log = self.cluster_view.v2.log
        events = (log[index][0] for index in range(self.watch.next_index, max(log, default=0) + 1))
        return not any(self.watch.covers(event["node"]["key"]) and event["action"] != "update" for event in events)


def settle_v2(cluster, watchers):
    """After the faults every TTL ends, removed directories leave no rows, and the watchers get the last events."""

    def leftovers():
        cluster.provision_all()  # A MemberAdd may have waited behind slow requests until its client timed out.
        generations = [cluster.members[member].generation for member in cluster.membership()]
        if not all(generations):
            return ["a member is down"]
        tables = (rows.DEADLINES, rows.GARBAGE)
        found = [row for item in generations for table in tables for row in _rows(item, table)]
        return found + [f"the watch of {item.watch.path!r}" for item in watchers if not item.is_caught_up()]

    until_s = cluster.scheduler.now_s + SETTLE_TIMEOUT_S
    while remaining := leftovers():
        if cluster.scheduler.now_s > until_s:
            raise InvariantViolation(f"v2: still waiting for {remaining}")
        cluster.scheduler.run_until(cluster.scheduler.now_s + 0.5)


def compare_v2_snapshot(cluster):
    """A client's snapshot of the settled cluster has exactly the v2 rows of the members."""
    scheduler = cluster.scheduler
    generation = cluster.members[scheduler.random.choice(list(cluster.membership()))].generation
    front, paths = generation.fronts[0], []
    front.worker.post(partial(front.take_snapshot, paths.append))
    if not scheduler.run_until(scheduler.now_s + SETTLE_TIMEOUT_S, lambda: bool(paths)) or paths[0] is None:
        raise InvariantViolation("a settled member makes no snapshot")
    found = SnapshotContents(generation.member.disk.databases.read_and_remove(paths[0])).v2_rows
    if [(rows.V2 + row, value) for row, value in found] != _rows(generation, rows.V2):
        raise InvariantViolation(f"v2: a snapshot has the rows {found}, its member {_rows(generation, rows.V2)}")


def _rows(generation, table):
    return list(generation.store.database.scan_committed(table, rows.table_end(table)))
