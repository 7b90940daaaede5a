"""Runs the program of `lock`, and reacts when the lock is lost before the program exits."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from typing import Final

from kvorum.base.cli.commands import EXIT_FAILED, format_os_error
from kvorum.base.runtime.platforms import WAIT_SLICE_S, known_signals, signal_process_group
from kvorum.client.exceptions import EtcdError
from kvorum.ctl.subcommands.locking.lock_session import LockSession
from kvorum.errors import ApiError

WATCH_AFTER_S: Final = 0.1
"""A program that exits sooner does not pay for a watch of the lock's key."""

KILL_AFTER_S: Final = 5.0


def run(program: list[str], lock: LockSession, terminate_on_loss: bool) -> int:
    """The program's exit code. SIGTERM is forwarded to it.

    With `terminate_on_loss` it gets a process group, so that its children end too, and the terminal's signals are
    forwarded as well.
    """
    variables = {"ETCD_LOCK_KEY": os.fsdecode(lock.entry.key), "ETCD_LOCK_REV": str(lock.entry.header.revision)}
    signal.signal(signal.SIGINT, lambda *_: None)
    try:
        child = subprocess.Popen(
            program,
            stdin=subprocess.DEVNULL,
            env={**os.environ, **variables},
            process_group=0 if terminate_on_loss else None,
        )
    except OSError as error:
        sys.stderr.write(f"Error: {format_os_error(error)}\n")
        return EXIT_FAILED
    if terminate_on_loss:
        for forwarded in known_signals("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT"):
            signal.signal(forwarded, lambda number, _frame: signal_process_group(child.pid, number))
    else:
        signal.signal(signal.SIGTERM, lambda *_: child.terminate())
    exited = threading.Event()
    threading.Thread(target=_watch_key, args=(lock, exited), daemon=True).start()
    threading.Thread(target=_handle_loss, args=(lock, exited, child, terminate_on_loss), daemon=True).start()
    while (code := child.poll()) is None:
        with suppress(subprocess.TimeoutExpired):
            child.wait(WAIT_SLICE_S)
    exited.set()
    if terminate_on_loss and lock.lost.is_set():
        signal_process_group(child.pid)  # children that outlive the program
    if code:
        sys.stderr.write(f"Error: {f'exit status {code}' if code > 0 else f'signal: {signal.strsignal(-code)}'}\n")
    return code if code >= 0 else EXIT_FAILED


def _watch_key(lock: LockSession, exited: threading.Event) -> None:
    """Renewals notice a revoked lease only after a third of the TTL, and a deleted key never."""
    if exited.wait(WATCH_AFTER_S):
        return
    try:
        lock.watch_key()
    except (ApiError, EtcdError) as error:
        if not exited.is_set():
            text = error.status.message if isinstance(error, ApiError) else error.message
            _warn(f"cannot watch the lock's key: {text}")


def _handle_loss(lock: LockSession, exited: threading.Event, child: subprocess.Popen[bytes], terminate: bool) -> None:
    lock.lost.wait()
    if exited.is_set():
        return
    if not terminate:
        _warn("the lock was lost; the program is still running (see --terminate-on-loss)")
        return
    try:
        _warn("the lock was lost; terminating the program")
    finally:  # also if stderr is closed
        signal_process_group(child.pid, signal.SIGTERM)
        if not exited.wait(KILL_AFTER_S):
            signal_process_group(child.pid)


def _warn(text: str) -> None:
    print(f"Warning: {text}", file=sys.stderr, flush=True)
