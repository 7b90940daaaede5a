"""Passes a keyspace's lock attempts through its `LockPacer`: Lock and Campaign calls, and clients' own transactions."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from kvorum import errors
from kvorum.base.timers import CallLater, CallSoon
from kvorum.base.wire.admission.accounts import CALLS, Charge
from kvorum.base.wire.admission.pacer import LockPacer
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.admission.shedding import FIRST_WRITE_DELAY
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.server_calls import UnaryCall
from kvorum.errors import Status
from kvorum.node.front.member import Caller, Handler, Member

RECIPE_BYTES: Final = 8 << 10
"""The memory of a running recipe, with its request in flight."""


class LockAttempts:
    def __init__(self, member: Member, call_soon: CallSoon, call_later: CallLater, now: Callable[[], float]) -> None:
        self._pacer = LockPacer(partial(_call_soon_in_share, call_soon, member), call_later, now)

    def start_recipe(self, handler: Handler, call: ServerCall, caller: Caller, message: bytes) -> None:
        """Calls the handler in the attempt's turn. Its recipe reports its first request to `begin_write`."""
        # Without this, a whole burst would be admitted before the first of its recipes is charged.
        reservation = Charge(call.account, CALLS, RECIPE_BYTES)
        self._run(call, partial(handler, call, caller, message), reservation)

    def start_txn(self, handler: Handler, call: ServerCall, caller: Caller, message: bytes) -> None:
        """Calls the handler in the attempt's turn, and counts the call as its first write."""
        if self._pacer.is_writing(id(call)):  # it has failed and starts again: see `ServerCall.recover`
            handler(call, caller, message)
            return

        def send() -> None:
            self.begin_write(timeout_of(call), call)
            handler(call, caller, message)

        self._run(call, send, None)

    def begin_write(self, timeout_s: float | None, write: ServerCall) -> None:
        """Counts an attempt's first write until it has an outcome.

        The write is shed like the attempt if it waits in its keyspace's queue, because nothing is proposed until then.
        """
        pacer = self._pacer
        key = id(write)  # a hook must not refer to its call
        pacer.on_write(key, timeout_s)
        hooks = write.observe()
        hooks.on_outcome.append(lambda code, _text, _reply: pacer.on_written(key, has_failed=bool(code)))
        if timeout_s:
            hooks.check_wait = partial(self._check_wait, timeout_s, pacer.now())

    def _check_wait(self, timeout_s: float, queued_at: float) -> Status | None:
        """Returns the rejection of a first write that has waited too long for its attempt's timeout."""
        is_admitted = self._pacer.admits(timeout_s, queued_at, FIRST_WRITE_DELAY)
        return None if is_admitted else reject(Reason.MISSED_DEADLINES)

    def _run(self, call: ServerCall, begin: Callable[[], None], reservation: Charge | None) -> None:
        pacer = self._pacer
        timeout_s = timeout_of(call)
        queued_at = pacer.now()

        def start() -> bool:
            if reservation is not None:
                reservation.resize(0)
            is_shed = timeout_s and not pacer.admits(timeout_s, queued_at)
            if call.is_closed:
                call.fail(*errors.CANCELED)
            elif is_shed:
                call.fail(*reject(Reason.MISSED_DEADLINES))
            else:
                begin()
                return True
            return False

        pacer.run(start)


def timeout_of(call: ServerCall) -> float | None:
    return call.head.timeout_s if isinstance(call, UnaryCall) else None


def _call_soon_in_share(call_soon: CallSoon, member: Member, callback: Callable[[], None]) -> None:
    """Among several keyspaces, each is charged for the starts of its attempts."""
    call_soon(callback if member.time_share is None else partial(member.time_share.call, callback))
