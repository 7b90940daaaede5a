"""Queries the member's processes for their state, for the Status RPC, health endpoints and metrics."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import orjson

from kvorum.base.runtime.collector import collector_metrics
from kvorum.base.telemetry.log_output import dropped_lines
from kvorum.base.telemetry.long_steps import LONGEST_STEP, long_steps
from kvorum.node.links.frames import HEADER_BYTES, STATE_REQUEST, Frame, Kind

States = dict[int, dict[str, Any]]
"""State reports by process. A process that did not respond in time is missing."""

TIMEOUT_S: Final = 2.0


class StateQueries:
    """The state queries in flight. `send_control` writes to the links; `call_later` comes from the event loop."""

    def __init__(
        self,
        send_control: Callable[[int, int, bytes], None],
        call_later: Callable[[float, Callable[[], None]], Any],
    ) -> None:
        self._send_control = send_control
        self._call_later = call_later
        self._next_request_id = 1
        self._next_shared: dict[frozenset[int], list[Callable[[States], None]]] = {}
        self._pending: dict[int, tuple[set[int], States, Callable[[States], None], Any]] = {}

    def query(
        self, processes: set[int], on_done: Callable[[States], None], client_query: bytes = b"", timeout_s: float = 0
    ) -> None:
        """Calls `on_done` once: with all responses, or with those received within the timeout, by default TIMEOUT_S.

        With a ClientQuery, fronts respond with their clients instead of their state.
        """
        request_id = self._next_request_id
        self._next_request_id += 1
        timer = self._call_later(timeout_s or TIMEOUT_S, lambda: self._finish(request_id))
        self._pending[request_id] = (set(processes), {}, on_done, timer)
        for process in processes:
            self._send_control(process, Kind.STATE_REQUEST, STATE_REQUEST.pack(request_id) + client_query)

    def query_shared(self, processes: set[int], on_done: Callable[[States], None]) -> None:
        """As `query`, for clients: those that arrive during a query share the next one, so a flood costs little."""
        key = frozenset(processes)
        if key in self._next_shared:
            self._next_shared[key].append(on_done)
        else:
            self._start_shared(key, [on_done])

    def _start_shared(self, processes: frozenset[int], callers: list[Callable[[States], None]]) -> None:
        def on_states(states: States) -> None:
            if waiting := self._next_shared.pop(processes):
                self._start_shared(processes, waiting)
            for on_done in callers:
                on_done(states)

        self._next_shared[processes] = []
        self.query(set(processes), on_states)

    def on_state(self, frame: Frame) -> None:
        (request_id,) = STATE_REQUEST.unpack_from(frame.data, HEADER_BYTES)
        query = self._pending.get(request_id)
        if query is None:
            return  # the query has timed out
        missing, states, _, _ = query
        states[frame.sender] = orjson.loads(frame.data[HEADER_BYTES + STATE_REQUEST.size :])
        missing.discard(frame.sender)
        if not missing:
            self._finish(request_id)

    def _finish(self, request_id: int) -> None:
        query = self._pending.pop(request_id, None)
        if query is not None:
            _, states, on_done, timer = query
            timer.cancel()
            on_done(states)


def state_response(frame: Frame, state: dict[str, Any]) -> bytes:
    """The STATE payload in response to a STATE_REQUEST. It adds the metrics that every process has."""
    if "metrics" in state:
        common = {"kvorum_log_dropped_lines_total": dropped_lines(), LONGEST_STEP.name: long_steps.longest_s()}
        state = state | {"metrics": state["metrics"] | common | collector_metrics()}
    return frame.data[HEADER_BYTES : HEADER_BYTES + STATE_REQUEST.size] + orjson.dumps(state)


def storage_errors(*states: dict[str, Any]) -> tuple[str, str]:
    """The damage and the current storage errors that these processes report; each is empty if there is none."""
    corruption, error = (
        "; ".join(state[key] for state in states if state.get(key)) for key in ("storage_damage", "storage_error")
    )
    return corruption, error
