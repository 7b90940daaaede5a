"""A workload for the v2 API, and a checker with its own model of the part of the API that the workload uses.

Every response has the tree's index, so the checker replays the log in index order and compares each response with the
model at its index. Times are wall-clock seconds, because deadlines are.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import datetime
from itertools import accumulate
from typing import NamedTuple

FIRST_INDEX = 4
NOT_FOUND, COMPARE_FAILED, EXISTS, INTERNAL, CLEARED = 100, 101, 105, 300, 401
ROUNDING_S = 1e-5

KEYS = ("/a", "/b", "/d/x", "/d/y", "/d/e/z", "/t/x")
HIDDEN = "/d/_h"
DIRECTORIES = ("/d", "/d/e", "/q", "/t")
WATCHED = (("", True), ("/d", True), ("/d/e/z", False), ("/q", True), ("/a", False))
"""Paths, and whether their watch is recursive."""


class Call(NamedTuple):
    method: str
    path: str
    params: dict


EVERYTHING = Call("GET", "", {"recursive": "true", "sorted": "true"})


@dataclass(eq=False)
class Operation:
    """Without a `response` the outcome is unknown, and the call may still take effect at any time."""

    call: Call
    began_s: float
    ended_s: float = float("inf")
    index: int = 0
    response: dict | None = None

    def finish(self, now_s, index, response):
        if response.get("errorCode") != INTERNAL:
            self.ended_s, self.index, self.response = now_s, index, response

    @property
    def wrote(self):
        return self.call.method != "GET" and self.response is not None and "errorCode" not in self.response


@dataclass
class Watch:
    """A client's watch over any number of requests. `complete` claims that it has the log's last event."""

    path: str
    recursive: bool
    start: int = FIRST_INDEX
    events: list[dict] = field(default_factory=list)
    complete: bool = False

    @property
    def next_index(self):
        return index_of(self.events[-1]) + 1 if self.events else self.start

    def params(self, *, stream):
        return {"wait": "true", "waitIndex": self.next_index, "recursive": self.recursive, "stream": stream}

    def covers(self, key):
        below = key.startswith(self.path + "/") and "/_" not in key[len(self.path) :]
        return key == self.path or (self.recursive and below)


@dataclass
class History:
    """`log` has each index's event, and the time at which it was first seen."""

    operations: list[Operation] = field(default_factory=list)
    watches: list[Watch] = field(default_factory=list)
    log: dict[int, tuple[dict, float]] = field(default_factory=dict)


def index_of(event):
    return event["node"]["modifiedIndex"]


class Workload:
    """One client's calls. Each value is unique. If `all_visible`, a watch of the root gets an event for every index."""

    def __init__(self, number, random, *, all_visible):
        self._number = number
        self._random = random
        self._all_visible = all_visible
        self._sequence = 0
        self._known = {}

    def next_call(self):
        random = self._random
        self._sequence += 1
        key = random.choice(KEYS if self._all_visible else (*KEYS, HIDDEN))
        ttl = {"ttl": random.choice((0, 1, 2))}
        value = {"value": f"{self._number}-{self._sequence}", **(ttl if random.random() < 0.3 else {})}
        known = self._known.get(key, {"value": "none", "modifiedIndex": 1})
        condition = random.choice(({"prevValue": known["value"]}, {"prevIndex": known["modifiedIndex"]}))
        weighted = (
            (20, Call("PUT", key, value)),
            (15, Call("PUT", key, value | condition)),
            (5, Call("PUT", key, value | {"prevExist": "false"})),
            (0 if self._all_visible else 5, Call("PUT", key, ttl | {"prevExist": "true", "refresh": "true"})),
            (4, Call("PUT", "/t", ttl | {"prevExist": "false", "dir": "true"})),
            (8, Call("POST", "/q", value)),
            (3, Call("DELETE", key, {})),
            (3, Call("DELETE", key, condition)),
            (5, Call("DELETE", random.choice(DIRECTORIES), {"recursive": "true"})),
            (18, Call("GET", key, {"quorum": "true"})),
            (8, EVERYTHING._replace(params=EVERYTHING.params | {"quorum": "true"})),
            (4, EVERYTHING),
        )
        return random.choices([next_call for _, next_call in weighted], [weight for weight, _ in weighted])[0]

    def on_response(self, response):
        if "value" in (node := response.get("node", {})):
            self._known[node["key"]] = node


class Model:
    """The nodes by path, as the API shows them without `ttl` and `nodes`."""

    def __init__(self):
        self.nodes = {}

    def expected_response(self, call, index, expiration=None):
        """The response if the call took `index`, or its error code. Nothing changes."""
        method, path, params = call
        if method == "POST":
            path = f"{path}/{index:020d}"
        old = self.nodes.get(path)
        if method == "GET":
            return {"action": "get", "node": self._tree(path)} if old or not path else NOT_FOUND
        creates = method == "POST" or params.get("prevExist") == "false"
        compares = "prevValue" in params or "prevIndex" in params
        if old is None and (compares or method == "DELETE" or "refresh" in params):
            return NOT_FOUND
        if old and creates:
            return EXISTS
        if compares and params.get("prevValue", params.get("prevIndex")) not in (old["value"], old["modifiedIndex"]):
            return COMPARE_FAILED
        if method == "DELETE":
            return self.removal_event("compareAndDelete" if compares else "delete", path, index)
        action = "create" if creates else "compareAndSwap" if compares else "update" if "refresh" in params else "set"
        node = {"key": path, "modifiedIndex": index}
        node["createdIndex"] = index if action in ("create", "set") else old["createdIndex"]
        node |= {"dir": True} if "dir" in params else {"value": params.get("value") or old["value"]}
        node |= {"expiration": expiration} if "ttl" in params else {}
        return {"action": action, "node": node, **({"prevNode": old} if old else {})}

    def removal_event(self, action, path, index):
        old = self.nodes[path]
        node = {name: old[name] for name in ("key", "dir", "createdIndex") if name in old}
        return {"action": action, "node": node | {"modifiedIndex": index}, "prevNode": old}

    def apply(self, event):
        path, index = event["node"]["key"], index_of(event)
        if _is_removal(event):
            self.nodes = {key: node for key, node in self.nodes.items() if not f"{key}/".startswith(f"{path}/")}
            return
        self.nodes[path] = event["node"]
        while path := path.rpartition("/")[0]:
            self.nodes.setdefault(path, {"key": path, "dir": True, "modifiedIndex": index, "createdIndex": index})

    def _tree(self, path):
        children = sorted(key for key in self.nodes if key.rpartition("/")[0] == path and "/_" not in key)
        node = self.nodes[path] if path else {"dir": True}
        return node | {"nodes": [self._tree(child) for child in children]} if children else node


def _is_removal(event):
    return event["action"] in ("delete", "compareAndDelete", "expire")


def _without_ttl(value):
    """`ttl` depends on when the response was rendered."""
    if isinstance(value, dict):
        return {name: _without_ttl(part) for name, part in value.items() if name != "ttl"}
    return [_without_ttl(part) for part in value] if isinstance(value, list) else value


def _deadline_s(node):
    return datetime.fromisoformat(node["expiration"]).timestamp()


class _Violation(Exception):
    """The replay cannot continue."""


def check(history):
    try:
        _Replay(history).run()
    except _Violation as violation:
        return [f"v2: {violation}"]
    return [f"v2: {problem}" for problem in _stale_operations(history.operations)]


def _stale_operations(operations):
    """Writes and quorum reads that miss something that any client had seen before they began."""
    known = sorted(
        (operation for operation in operations if operation.response is not None),
        key=lambda operation: operation.ended_s,
    )
    end_times, seen = (
        [operation.ended_s for operation in known],
        list(accumulate((operation.index for operation in known), max)),
    )
    for operation in known:
        before = bisect_left(end_times, operation.began_s)
        is_ordered = operation.call.method != "GET" or "quorum" in operation.call.params
        if is_ordered and before and operation.index - operation.wrote < seen[before - 1]:
            yield f"{operation} is stale: index {seen[before - 1]} had been seen"


class _Replay:
    def __init__(self, history):
        self._history = history
        self._model = Model()
        self._unknown = sorted(
            (
                operation
                for operation in history.operations
                if operation.response is None and operation.call.method != "GET"
            ),
            key=lambda operation: operation.began_s,
        )
        self._by_index = defaultdict(list)
        for operation in history.operations:
            if operation.response is not None:
                self._by_index[operation.index].append(operation)
        self._positions = [0] * len(history.watches)
        self._earliest_s = 0.0  # the current index cannot have existed earlier

    def run(self):
        log = self._history.log
        self._check_responses(self._by_index.pop(FIRST_INDEX - 1, []), FIRST_INDEX - 1)
        for index in range(FIRST_INDEX, max(log, default=0) + 1):
            if index not in log:
                raise _Violation(f"the log has no event of index {index}")
            event, seen_s = _without_ttl(log[index][0]), log[index][1]
            operations = self._by_index.pop(index, [])
            writes = [operation for operation in operations if operation.wrote]
            if any(_without_ttl(operation.response) != event for operation in writes) or len(writes) > 1:
                raise _Violation(f"an acknowledged write is lost: index {index} has {event}, not {writes}")
            if event["action"] == "expire":
                self._check_expiry(index, event, seen_s)
                is_visible = True
            else:
                is_visible = "refresh" not in self._find_cause(index, event, seen_s, writes).call.params
            if is_visible:
                self._check_watches(index, event)
            self._model.apply(event)
            self._check_responses(operations, index)
        if self._by_index:
            raise _Violation(f"the log ends before {next(iter(self._by_index.values()))[0]}")
        for watch, position in zip(self._history.watches, self._positions, strict=True):
            if position < len(watch.events):
                raise _Violation(f"a watch of {watch.path!r} got a repeated or foreign event: {watch.events[position]}")

    def _check_expiry(self, index, event, seen_s):
        path = event["node"]["key"]
        old = self._model.nodes.get(path, {})
        if "expiration" not in old or event != self._model.removal_event("expire", path, index):
            raise _Violation(f"{event} does not fit {old}")
        self._earliest_s = max(self._earliest_s, _deadline_s(old) - ROUNDING_S)
        if seen_s < self._earliest_s:
            raise _Violation(f"{path} expired {self._earliest_s - seen_s:.3f} s early, at index {index}")

    def _find_cause(self, index, event, seen_s, writes):
        """Of several unknown calls that fit, the earliest leaves the most freedom to the others."""
        node = event["node"]
        for operation in writes or self._unknown:
            if (
                self._model.expected_response(operation.call, index, node.get("expiration")) != event
                or operation.began_s > seen_s
            ):
                continue
            if "expiration" in node:
                arrived_s = _deadline_s(node) - operation.call.params["ttl"]
                if not operation.began_s - ROUNDING_S <= arrived_s <= min(operation.ended_s, seen_s) + ROUNDING_S:
                    continue
            if not writes:
                self._unknown.remove(operation)
            self._earliest_s = max(self._earliest_s, operation.began_s)
            return operation
        raise _Violation(f"no call explains {event}: {writes}; the model has {self._model.nodes.get(node['key'])}")

    def _check_responses(self, operations, index):
        for operation in operations:
            if operation.ended_s < self._earliest_s:
                raise _Violation(f"{operation} ended before its index can have existed")
            if not operation.wrote:
                expected = self._model.expected_response(operation.call, index + 1)
                if operation.response.get("errorCode", _without_ttl(operation.response)) != expected:
                    raise _Violation(f"{operation} should have got {expected}")

    def _check_watches(self, index, event):
        key = event["node"]["key"]
        for number, watch in enumerate(self._history.watches):
            removes_parent = _is_removal(event) and watch.path.startswith(f"{key}/")
            if index < watch.start or not (removes_parent or watch.covers(key)):
                continue
            position = self._positions[number]
            got = _without_ttl(watch.events[position]) if position < len(watch.events) else None
            is_optional = removes_parent and watch.path not in self._model.nodes  # only the history has it
            if got == event:
                self._positions[number] += 1
            elif not is_optional and (got is not None or watch.complete):
                raise _Violation(f"a watch of {watch.path!r} got {got} instead of {event}")
