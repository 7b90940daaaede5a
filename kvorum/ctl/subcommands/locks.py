"""`kvorumctl lock` and `elect`: hold a lock or leadership until a signal arrives or a program exits."""

from __future__ import annotations

from typing import Final

from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.client.exceptions import EtcdError, LockLost
from kvorum.ctl.session import Session, failed, raw
from kvorum.ctl.signals import Stopped, stoppable
from kvorum.ctl.subcommands.lock_session import LockSession, leaders
from kvorum.ctl.text.printers import fields_range, simple_range
from kvorum.pb.rpc_pb2 import RangeRequest, RangeResponse
from kvorum.runtime.platforms import WAIT_SLICE_S

TERM_TTL_S: Final = 60
"""How long a leader that dies still counts as one."""


def lock(call: Invocation) -> int:
    """Runs `lock`."""
    arguments = call.given.arguments
    if not arguments:
        raise CommandFailed("lock takes a lock name argument and an optional command to execute", EXIT_BAD_ARGUMENTS)
    name, *program = arguments
    if call.given["terminate-on-loss"] and not program:
        raise CommandFailed("--terminate-on-loss requires a program", EXIT_BAD_ARGUMENTS)
    session = Session(call, patient=True)
    return _hold(session, LockSession(session.client, raw(name), call.given["ttl"]), program, "session expired")


def _hold(session: Session, held: LockSession, program: list[str], lost: str) -> int:
    """Acquire a lock or leadership, and hold it while the program runs, or until a signal arrives."""
    try:
        with stoppable():
            try:
                held.acquire()
                if not program:
                    _show(session, held.key)
                    while not held.lost.wait(WAIT_SLICE_S):
                        pass
                    raise CommandFailed(lost)
            except Stopped:
                if not held.locked:
                    raise CommandFailed("context canceled") from None
        code = 0
        if program:
            from kvorum.ctl.subcommands.lock_program import run

            code = run(program, held, session.given["terminate-on-loss"])
        held.release()
        return code
    except LockLost:
        raise CommandFailed(lost) from None
    except EtcdError as error:
        raise failed(error) from None


def _show(session: Session, key: bytes, revision: int = 0) -> None:
    """A key as `get` shows it."""
    reply: RangeResponse = session.ask(RangeRequest(key=key, revision=revision))
    session.show(reply, lambda: simple_range(reply, session.style), fields=lambda: fields_range(reply, session.style))
    session.flush()


def elect(call: Invocation) -> int:
    """Runs `elect`."""
    arguments, listens = call.given.arguments, call.given["listen"]
    if len(arguments) not in (1, 2):
        text = "elect takes one election name argument and an optional proposal argument"
        raise CommandFailed(text, EXIT_BAD_ARGUMENTS)
    if len(arguments) == 1 and not listens:
        raise CommandFailed("no proposal argument but -l not set", EXIT_BAD_ARGUMENTS)
    if len(arguments) == 2 and listens:
        raise CommandFailed("proposal given but -l is set", EXIT_BAD_ARGUMENTS)
    session = Session(call, patient=True)
    name, *proposal = map(raw, arguments)
    if proposal:
        return _hold(session, LockSession(session.client, name, TERM_TTL_S, proposal[0]), [], "elect: session expired")
    try:
        with stoppable():
            for leader in leaders(session.client, name):
                _show(session, leader.key, leader.mod_revision)
    except Stopped:
        return 0
    except EtcdError as error:
        raise failed(error) from None
    raise CommandFailed("elect: observer lost")
