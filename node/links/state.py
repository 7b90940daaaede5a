"""Queries the member's processes for their state, for the Status RPC, health endpoints and metrics."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import orjson

from kvorum.node.links.frames import HEADER_BYTES, STATE_ASK, Frame, Kind
from kvorum.telemetry.log_output import dropped_lines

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
        self._next = 1
        self._asks: dict[int, tuple[set[int], States, Callable[[States], None], Any]] = {}

    def ask(self, processes: set[int], done: Callable[[States], None]) -> None:
        """Calls `done` once: with all responses, or with those received within `TIMEOUT_S`."""
        number = self._next
        self._next += 1
        timer = self._call_later(TIMEOUT_S, lambda: self._finish(number))
        self._asks[number] = (set(processes), {}, done, timer)
        for process in processes:
            self._send_control(process, Kind.STATE_ASK, STATE_ASK.pack(number))

    def on_state(self, frame: Frame) -> None:
        """Handles a STATE frame."""
        (number,) = STATE_ASK.unpack_from(frame.data, HEADER_BYTES)
        ask = self._asks.get(number)
        if ask is None:
            return  # the query has timed out
        missing, states, _, _ = ask
        states[frame.sender] = orjson.loads(frame.data[HEADER_BYTES + STATE_ASK.size :])
        missing.discard(frame.sender)
        if not missing:
            self._finish(number)

    def _finish(self, number: int) -> None:
        ask = self._asks.pop(number, None)
        if ask is not None:
            _, states, done, timer = ask
            timer.cancel()
            done(states)


def answer(frame: Frame, state: dict[str, Any]) -> bytes:
    """The STATE payload in response to a STATE_ASK. It adds the metrics that every process has."""
    if "metrics" in state:
        state = state | {"metrics": state["metrics"] | {"kvorum_log_dropped_lines_total": dropped_lines()}}
    return frame.data[HEADER_BYTES : HEADER_BYTES + STATE_ASK.size] + orjson.dumps(state)


def storage_errors(*states: dict[str, Any]) -> tuple[str, str]:
    """The damage and the current storage errors that these processes report; each is empty if there is none."""
    damage, error = (
        "; ".join(state[key] for state in states if state.get(key)) for key in ("storage_damage", "storage_error")
    )
    return damage, error
