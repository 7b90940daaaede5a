"""`kvorumctl watch`: runs one watch, or several interactively, optionally executing a program per event."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, EXIT_FAILED, CommandFailed, Invocation, reason, say
from kvorum.cli.flags import BadFlag, HelpRequested, ParsedFlags, parse
from kvorum.cli.quoting import quoted
from kvorum.ctl.commands import WATCH
from kvorum.ctl.session import Session, raw
from kvorum.ctl.text import stdin
from kvorum.ctl.text.event_format import Part, read_format
from kvorum.ctl.text.event_format import line as event_line
from kvorum.ctl.text.printers import TYPES, fields_events, simple_events
from kvorum.ctl.text.stdin import EXIT_BAD_INPUT
from kvorum.ctl.text.tokenizer import words
from kvorum.pb.rpc_pb2 import WatchCreateRequest, WatchResponse
from kvorum.ranges import FROM_KEY, end_of_prefix

EXIT_ENDED: Final = 5
"""The exit code when the server cancels the watch."""

BAD_COUNT: Final = "bad number of arguments"


class WatchSpec(NamedTuple):
    """A watch request, with its optional per-event program and output template."""

    request: WatchCreateRequest
    program: Sequence[str]
    line: list[Part] | None = None


def wanted(given: ParsedFlags, environment: Mapping[str, str]) -> WatchSpec:
    """Build the spec from arguments, flags and the environment. Raises CommandFailed."""
    dashes = given.before_dashes
    keys = given.arguments if dashes is None else given.arguments[:dashes]
    program = [] if dashes is None else given.arguments[dashes:]
    if dashes is not None and not program:
        raise CommandFailed(f"{BAD_COUNT} (found separator --, but no commands)", EXIT_BAD_ARGUMENTS)
    names = ("WATCH_KEY", "WATCH_RANGE_END")
    key, end = (environment.get(f"KVORUMCTL_{name}") or environment.get(f"ETCDCTL_{name}") or "" for name in names)
    if end and not key:
        raise CommandFailed(
            f"ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={quoted(end)}", EXIT_BAD_ARGUMENTS
        )
    if key:
        if keys:
            raise CommandFailed(f"{BAD_COUNT} (found conflicting environment key)", EXIT_BAD_ARGUMENTS)
        keys = [key, end] if end else [key]
    if not keys:
        raise CommandFailed(BAD_COUNT, EXIT_BAD_ARGUMENTS)
    if given["prefix"] and len(keys) > 1:
        raise CommandFailed("`range_end` and `--prefix` are mutually exclusive", EXIT_BAD_ARGUMENTS)
    first, last = raw(keys[0]), raw(keys[1]) if len(keys) > 1 else b""
    if given["prefix"]:
        first, last = (first, end_of_prefix(first)) if first else (b"\0", FROM_KEY)
    request = WatchCreateRequest(
        key=first,
        range_end=last,
        start_revision=given["rev"],
        prev_kv=given["prev-kv"],
        progress_notify=given["progress-notify"],
    )
    try:
        line = read_format(given["format"]) if given["format"] else None
    except ValueError as error:
        raise CommandFailed(f"--format: {error}", EXIT_BAD_ARGUMENTS) from None
    return WatchSpec(request, program, line)


def watch(call: Invocation) -> int:
    """Runs `watch`."""
    session = Session(call, patient=True)
    if call.given["interactive"]:
        return _Interactive(session).run()
    one = wanted(call.given, os.environ)
    code = _Watch(session, one, threading.Lock()).run()
    return say("watch is canceled by the server", code) if code == EXIT_ENDED else code


def reply_members(reply: WatchResponse, canceled: str = "") -> dict[str, Any]:
    """The JSON form of a watch response."""
    return {
        "Header": reply.header,
        "Events": None if canceled else list(reply.events),
        "CompactRevision": reply.compact_revision,
        "Canceled": bool(canceled),
        "Created": False,
        "CancelReason": canceled,
    }


class _Watch:
    """One running watch. Its output is never interleaved with another's."""

    def __init__(self, session: Session, one: WatchSpec, lock: threading.Lock) -> None:
        self._session = session
        self._one = one
        self._lock = lock
        self.replies = session.client.watch_replies(one.request, progress=True)

    def run(self) -> int:
        """Run until the server cancels the watch. Returns the exit code."""
        from kvorum import Compacted, EtcdError

        asked = self._one.request.progress_notify
        session = self._session
        try:
            with self.replies as replies:
                for reply in replies:
                    with self._lock:
                        if reply.events:
                            self._show(reply)
                        elif asked or self.asks_progress:
                            self.asks_progress = False
                            session.write(f"progress notify: {reply.header.revision}\n")
                        session.flush()
                    for event in reply.events:
                        code = self._run_program(reply, event)
                        if code:
                            return code
        except EtcdError as error:
            with self._lock:
                sys.stderr.write(f"watch was canceled ({error.message})\n")
                ended = WatchResponse(compact_revision=error.revision if isinstance(error, Compacted) else 0)
                if session.format == "json":
                    session.show(ended, lambda: "", json=reply_members(ended, error.message))
        return EXIT_ENDED

    asks_progress = False
    """Whether the user requested progress."""

    def _show(self, reply: WatchResponse) -> None:
        session = self._session
        if self._one.line is not None:
            for event in reply.events:
                session.write(event_line(self._one.line, event, session.style))
        else:
            reply.watch_id = 0  # the ID is internal to the client
            session.show(
                reply,
                lambda: simple_events(reply.events, session.style),
                fields=lambda: fields_events(reply, session.style),
                json=reply_members(reply),
            )

    def _run_program(self, reply: WatchResponse, event: Any) -> int:
        program = self._one.program
        if not program:
            return 0
        import subprocess

        told = {
            "ETCD_WATCH_REVISION": str(reply.header.revision),
            "ETCD_WATCH_EVENT_TYPE": quoted(TYPES[event.type]),
            "ETCD_WATCH_KEY": quoted(event.kv.key),
            "ETCD_WATCH_VALUE": quoted(event.kv.value),
        }
        try:
            code = subprocess.run(program, env={**os.environ, **told}, stdin=subprocess.DEVNULL, check=False).returncode
            problem = f"exit status {code}" if code >= 0 else f"signal {-code}"
        except OSError as error:
            code, problem = EXIT_FAILED, reason(error)
        if code:
            sys.stderr.write(f"command [{' '.join(map(quoted, program))}] error ({problem})\n")
            return EXIT_FAILED
        return 0


class _Interactive:
    """Interactive mode: a concurrent watch for each line of standard input."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._lock = threading.Lock()
        self._watches: list[_Watch] = []

    def run(self) -> int:
        """Run until EOF, which is an error, or until a watch stops. Returns the exit code."""
        session = self._session
        session.check_format()
        for line in iter(stdin.line, ""):
            text = line.removesuffix("\n")
            try:
                said = words(text)
            except ValueError as error:
                raise CommandFailed(str(error), EXIT_BAD_INPUT) from None
            if said == ["progress"]:
                self._ask_progress()
            elif not said or said[0] != "watch":
                sys.stderr.write(f"Invalid command {text} (only support watch)\n")
            else:
                self._begin(text, said[1:])
        raise CommandFailed("error reading watch request line: EOF", EXIT_BAD_INPUT)

    def _begin(self, text: str, arguments: list[str]) -> None:
        try:
            one = wanted(parse(WATCH.flags, arguments), os.environ)
        except (BadFlag, HelpRequested) as error:
            raise CommandFailed(str(error), EXIT_BAD_ARGUMENTS) from None
        except CommandFailed as error:
            if arguments[-1:] == ["--"]:
                raise
            sys.stderr.write(f"Invalid command {text} ({error.text})\n")
            return
        watch = _Watch(self._session, one, self._lock)
        self._watches.append(watch)
        threading.Thread(target=self._follow, args=(watch,), daemon=True).start()

    def _follow(self, watch: _Watch) -> None:
        code = watch.run()
        if code == EXIT_FAILED:  # its program has failed
            self._session.flush()
            os._exit(code)
        self._watches.remove(watch)

    def _ask_progress(self) -> None:
        """Request progress on one watch, which covers all since they use the same server."""
        for watch in self._watches[:1]:
            watch.asks_progress = True
            watch.replies.request_progress()
