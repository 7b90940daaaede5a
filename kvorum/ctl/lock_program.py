"""Runs the program of `lock`, and reacts when the lock is lost before the program exits."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from typing import Final

from kvorum.cli.commands import EXIT_FAILED, reason
from kvorum.ctl.holding import Held
from kvorum.errors import ApiError

WATCH_AFTER_S: Final = 0.1
"""A program that exits sooner does not pay for a watch of the lock's key."""

KILL_AFTER_S: Final = 5.0
"""Between SIGTERM and SIGKILL."""


def run(program: list[str], held: Held, terminate_on_loss: bool) -> int:
    """The program's exit code. The terminal sends it SIGINT directly; SIGTERM is forwarded."""
    variables = {"ETCD_LOCK_KEY": os.fsdecode(held.key), "ETCD_LOCK_REV": str(held.header.revision)}
    signal.signal(signal.SIGINT, lambda *_: None)
    try:
        child = subprocess.Popen(program, stdin=subprocess.DEVNULL, env={**os.environ, **variables})
    except OSError as error:
        sys.stderr.write(f"Error: {reason(error)}\n")
        return EXIT_FAILED
    signal.signal(signal.SIGTERM, lambda *_: child.terminate())
    exited = threading.Event()
    threading.Thread(target=_watch_key, args=(held, exited), daemon=True).start()
    threading.Thread(target=_handle_loss, args=(held, exited, child, terminate_on_loss), daemon=True).start()
    code = child.wait()
    exited.set()
    if code:
        sys.stderr.write(f"Error: {f'exit status {code}' if code > 0 else f'signal: {signal.strsignal(-code)}'}\n")
    return code if code >= 0 else EXIT_FAILED


def _watch_key(held: Held, exited: threading.Event) -> None:
    """Renewals notice a revoked lease only after a third of the TTL, and a deleted key never."""
    if exited.wait(WATCH_AFTER_S):
        return
    try:
        held.watch_key()
    except ApiError as error:
        if not exited.is_set():
            _warn(f"cannot watch the lock's key: {error.status.message}")


def _handle_loss(held: Held, exited: threading.Event, child: subprocess.Popen[bytes], terminate: bool) -> None:
    held.lost.wait()
    if exited.is_set():
        return
    if not terminate:
        _warn("the lock was lost; the program is still running (see --terminate-on-loss)")
        return
    try:
        _warn("the lock was lost; terminating the program")
    finally:  # also if stderr is closed
        child.terminate()
        if not exited.wait(KILL_AFTER_S):
            child.kill()


def _warn(text: str) -> None:
    print(f"Warning: {text}", file=sys.stderr, flush=True)
