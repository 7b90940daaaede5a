"""`kvorumctl lock` and `elect`: hold a lock or leadership until a signal arrives or a program exits."""

from __future__ import annotations

from typing import Final

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.base.runtime.platforms import WAIT_SLICE_S
from kvorum.client.exceptions import EtcdError, LockLost
from kvorum.ctl.session import Session, argument_bytes, to_command_error
from kvorum.ctl.signals import Stopped, raise_on_signal
from kvorum.ctl.subcommands.locking.lock_session import LockSession
from kvorum.ctl.text.printers import fields_range, simple_range
from kvorum.pb.rpc_pb2 import RangeRequest, RangeResponse

ELECTION_TTL_S: Final = 60
"""How long a crashed leader keeps its leadership."""


def lock(invocation: Invocation) -> int:
    arguments = invocation.flags.arguments
    if not arguments:
        raise CommandFailed("lock takes a lock name argument and an optional command to execute", EXIT_BAD_ARGUMENTS)
    name, *program = arguments
    if invocation.flags["terminate-on-loss"] and not program:
        raise CommandFailed("--terminate-on-loss requires a program", EXIT_BAD_ARGUMENTS)
    session = Session(invocation, no_default_timeout=True)
    session.warn_if_unreachable()
    return _hold(
        session, LockSession(session.client, argument_bytes(name), invocation.flags["ttl"]), program, "session expired"
    )


def _hold(session: Session, lock_session: LockSession, program: list[str], lost_text: str) -> int:
    """Acquire a lock or leadership, and hold it while the program runs, or until a signal arrives."""
    try:
        with raise_on_signal():
            try:
                lock_session.acquire()
                if not program:
                    _print_key(session, lock_session.entry.key)
                    while not lock_session.lost.wait(WAIT_SLICE_S):
                        pass
                    raise CommandFailed(lost_text)
            except Stopped:
                if not lock_session.locked:
                    raise CommandFailed("context canceled") from None
        code = 0
        if program:
            from kvorum.ctl.subcommands.locking.lock_program import run

            code = run(program, lock_session, session.flags["terminate-on-loss"])
        lock_session.release()
        return code
    except LockLost:
        raise CommandFailed(lost_text) from None
    except EtcdError as error:
        raise to_command_error(error) from None


def _print_key(session: Session, key: bytes, revision: int = 0) -> None:
    reply: RangeResponse = session.call(RangeRequest(key=key, revision=revision))
    session.show(reply, lambda: simple_range(reply, session.style), fields=lambda: fields_range(reply, session.style))
    session.flush()


def elect(invocation: Invocation) -> int:
    arguments, listens = invocation.flags.arguments, invocation.flags["listen"]
    if len(arguments) not in (1, 2):
        text = "elect takes one election name argument and an optional proposal argument"
        raise CommandFailed(text, EXIT_BAD_ARGUMENTS)
    if len(arguments) == 1 and not listens:
        raise CommandFailed("no proposal argument but -l not set", EXIT_BAD_ARGUMENTS)
    if len(arguments) == 2 and listens:
        raise CommandFailed("proposal given but -l is set", EXIT_BAD_ARGUMENTS)
    session = Session(invocation, no_default_timeout=True)
    session.warn_if_unreachable()
    name, *proposal = map(argument_bytes, arguments)
    if proposal:
        return _hold(
            session, LockSession(session.client, name, ELECTION_TTL_S, proposal[0]), [], "elect: session expired"
        )
    try:
        with raise_on_signal():
            for leader in session.client.leaders(name):
                _print_key(session, leader.key, leader.mod_revision)
    except Stopped:
        return 0
    except EtcdError as error:
        raise to_command_error(error) from None
    raise CommandFailed("elect: observer lost")
