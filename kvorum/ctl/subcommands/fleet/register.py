"""`kvorumctl register`: keeps an instance of a service registered while a program runs and a check passes."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, Final, NoReturn

from kvorum import EtcdError
from kvorum.base.backoff import Backoff
from kvorum.base.cli.commands import CommandFailed, Invocation, format_os_error
from kvorum.base.runtime.platforms import known_signals, signal_handler
from kvorum.client.recipes.registration import AsyncRegistration
from kvorum.client.recipes.rollout import MAX_ERROR_CHARACTERS, printable
from kvorum.ctl.session import Session, argument_bytes, to_command_error
from kvorum.ctl.stderr import log
from kvorum.ctl.subcommands.fleet.hooks import Hook, HookFailed
from kvorum.ctl.subcommands.fleet.instances import WORD_RULE, is_one_word
from kvorum.ctl.subcommands.fleet.pauses import jittered
from kvorum.ctl.subcommands.fleet.shell import (
    bad_arguments,
    client_warnings,
    new_client,
    seconds_of,
    ttl_of,
    until_signal,
)

REJECTION_BACKOFF: Final = Backoff(1.0, 30.0)

FORWARDED: Final = known_signals("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")
_FROM_TERMINAL: Final = known_signals("SIGINT", "SIGQUIT")

EXIT_CANNOT_RUN: Final = 126
EXIT_NOT_FOUND: Final = 127
EXIT_SIGNALLED: Final = 128
"""As in a shell. The number of the signal is added to the last."""


class Presence:
    """Registers an instance while its check passes."""

    def __init__(
        self, new_registration: Callable[[], AsyncRegistration], check: Hook | None, interval_s: float
    ) -> None:
        self._new_registration = new_registration
        self._check = check
        self._interval_s = interval_s
        self.retries_rejections = True
        """Whether it goes on after an error that is no outage, such as a missing permission."""

    async def run(self) -> NoReturn:
        while True:
            await self._wait_for_check(passing=True)
            holding = asyncio.create_task(self._hold())
            failing = asyncio.create_task(self._wait_for_check(passing=False))
            try:
                done, _ = await asyncio.wait([holding, failing], return_when=asyncio.FIRST_COMPLETED)
            finally:
                holding.cancel()
                failing.cancel()
                await asyncio.wait([holding, failing])
            done.pop().result()
            await asyncio.sleep(self._interval_s)

    async def _wait_for_check(self, *, passing: bool) -> None:
        """Returns when the check has that result. Without a check, the instance always passes."""
        if self._check is None:
            return None if passing else await asyncio.Future()
        last_error = ""
        while True:
            if not passing:
                await asyncio.sleep(self._interval_s)
            error = await self._run_check(self._check)
            if error and error != last_error:
                log.warn(f"Warning: the instance is not registered, because {error}")
            if passing != bool(error):
                return None
            last_error = error
            if passing:
                await asyncio.sleep(self._interval_s)

    @staticmethod
    async def _run_check(check: Hook) -> str:
        try:
            await check.run()
        except HookFailed as error:
            return printable(str(error), MAX_ERROR_CHARACTERS)
        return ""

    async def _hold(self) -> NoReturn:
        """Keeps the instance registered until it is cancelled. Raises CommandFailed."""
        pause_s = 0.0
        while True:
            try:
                async with self._new_registration():
                    log.info("Registered")
                    self.retries_rejections = True
                    await asyncio.Future()
            except EtcdError as error:
                if not self.retries_rejections:
                    raise to_command_error(error) from None
                log.error(f"Error: cannot register, and will retry: {error}")
            pause_s = REJECTION_BACKOFF.after(pause_s)
            await asyncio.sleep(jittered(pause_s))


def register(invocation: Invocation) -> int:
    session = Session(invocation)
    arguments = session.flags.arguments
    if len(arguments) < 3 or not all(arguments[:3]):
        raise bad_arguments("register takes SERVICE INSTANCE ADDRESS, and optionally `--` and a program")
    if not (is_one_word(arguments[1]) and is_one_word(arguments[2])):
        raise bad_arguments(WORD_RULE)
    for name in ("interval", "timeout"):
        if name in session.flags.changed and not session.flags["check"]:
            raise bad_arguments(f"--{name} needs --check")
    if "check" in session.flags.changed and not session.flags["check"].strip():
        raise bad_arguments("--check is empty")
    with client_warnings():
        return asyncio.run(_register(session))


def _metadata(session: Session) -> Any:
    try:
        return json.loads(session.flags["metadata"] or "null")
    except ValueError as error:
        raise bad_arguments(f"--metadata must be JSON: {error}") from None


async def _register(session: Session) -> int:
    service, instance, address, *program = session.flags.arguments
    check = Hook(session.flags["check"], seconds_of(session, "timeout")) if session.flags["check"] else None
    metadata = _metadata(session)
    ttl = ttl_of(session)
    async with new_client(session) as client:
        registry = client.service(argument_bytes(service))
        new_registration = partial(registry.register, instance, address, metadata=metadata, ttl=ttl, wait=None)
        presence = Presence(new_registration, check, seconds_of(session, "interval"))
        if program:
            return await _run_program(program, presence)
        presence.retries_rejections = False  # A mistake fails the command, but it must not stop a program.
        await until_signal(presence.run())
        return 0


async def _run_program(program: Sequence[str], presence: Presence) -> int:
    try:
        child = await asyncio.create_subprocess_exec(*program)
    except OSError as error:
        code = EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_CANNOT_RUN
        raise CommandFailed(format_os_error(error), code) from None
    with ExitStack() as handlers:
        for number in FORWARDED:
            handlers.enter_context(signal_handler(asyncio.get_running_loop(), number, partial(_forward, child, number)))
        present = asyncio.create_task(presence.run())
        code = await child.wait()
        present.cancel()
        with suppress(asyncio.CancelledError):
            await present
    return code if code >= 0 else EXIT_SIGNALLED - code


def _forward(child: asyncio.subprocess.Process, number: int) -> None:
    if child.returncode is None and not (number in _FROM_TERMINAL and _is_in_foreground()):
        with suppress(ProcessLookupError):
            child.send_signal(number)


def _is_in_foreground() -> bool:
    """Whether the terminal has sent its signal to the program too."""
    try:
        return os.tcgetpgrp(0) == os.getpgrp()
    except OSError:  # no terminal
        return False
