"""`kvorumctl watch`: runs one watch, or several interactively, optionally executing a program per event."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvorum.base.cli.commands import (
    EXIT_BAD_ARGUMENTS,
    EXIT_FAILED,
    CommandFailed,
    Invocation,
    format_os_error,
)
from kvorum.base.cli.flags import BadFlag, HelpRequested, ParsedFlags, parse
from kvorum.base.protocol.ranges import FROM_KEY, end_of_prefix
from kvorum.base.quoting import quoted
from kvorum.ctl.commands import WATCH
from kvorum.ctl.session import Session, argument_bytes
from kvorum.ctl.text import stdin
from kvorum.ctl.text.event_format import Part, parse_template
from kvorum.ctl.text.event_format import render_event as event_line
from kvorum.ctl.text.printers import EVENT_TYPE_NAMES, fields_events, simple_events
from kvorum.ctl.text.stdin import EXIT_BAD_INPUT
from kvorum.ctl.text.tokenizer import split_words
from kvorum.pb.rpc_pb2 import WatchCreateRequest, WatchResponse

EXIT_CANCELED: Final = 5

BAD_COUNT: Final = "bad number of arguments"


class WatchSpec(NamedTuple):
    request: WatchCreateRequest
    program: Sequence[str]
    template: list[Part] | None = None


def parse_watch_spec(flags: ParsedFlags, environment: Mapping[str, str]) -> WatchSpec:
    dashes = flags.args_before_dashes
    keys = flags.arguments if dashes is None else flags.arguments[:dashes]
    program = [] if dashes is None else flags.arguments[dashes:]
    if dashes is not None and not program:
        raise CommandFailed(f"{BAD_COUNT} (found separator --, but no commands)", EXIT_BAD_ARGUMENTS)
    if from_environment := _keys_from_environment(environment):
        if keys:
            raise CommandFailed(f"{BAD_COUNT} (found conflicting environment key)", EXIT_BAD_ARGUMENTS)
        keys = from_environment
    range_start, range_end = _watched_range(keys, is_prefix=flags["prefix"])
    request = WatchCreateRequest(
        key=range_start,
        range_end=range_end,
        start_revision=flags["rev"],
        prev_kv=flags["prev-kv"],
        progress_notify=flags["progress-notify"],
    )
    try:
        template = parse_template(flags["format"]) if flags["format"] else None
    except ValueError as error:
        raise CommandFailed(f"--format: {error}", EXIT_BAD_ARGUMENTS) from None
    return WatchSpec(request, program, template)


def _keys_from_environment(environment: Mapping[str, str]) -> list[str]:
    """Returns the key and the range's end, as far as variables set them."""
    names = ("WATCH_KEY", "WATCH_RANGE_END")
    key, end = (environment.get(f"KVORUMCTL_{name}") or environment.get(f"ETCDCTL_{name}") or "" for name in names)
    if end and not key:
        raise CommandFailed(
            f"ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={quoted(end)}", EXIT_BAD_ARGUMENTS
        )
    return [text for text in (key, end) if text]


def _watched_range(keys: Sequence[str], *, is_prefix: bool) -> tuple[bytes, bytes]:
    if not keys:
        raise CommandFailed(BAD_COUNT, EXIT_BAD_ARGUMENTS)
    if is_prefix and len(keys) > 1:
        raise CommandFailed("`range_end` and `--prefix` are mutually exclusive", EXIT_BAD_ARGUMENTS)
    start = argument_bytes(keys[0])
    if is_prefix:
        return (start, end_of_prefix(start)) if start else (b"\0", FROM_KEY)
    return start, argument_bytes(keys[1]) if len(keys) > 1 else b""


def watch(invocation: Invocation) -> int:
    session = Session(invocation, no_default_timeout=True)
    if invocation.flags["interactive"]:
        return _Interactive(session).run()
    spec = parse_watch_spec(invocation.flags, os.environ)
    session.warn_if_unreachable()
    code = _Watch(session, spec, threading.Lock()).run()
    if code == EXIT_CANCELED:
        raise CommandFailed("watch is canceled by the server", code)
    return code


def reply_json(reply: WatchResponse, cancel_reason: str = "") -> dict[str, Any]:
    return {
        "Header": reply.header,
        "Events": None if cancel_reason else list(reply.events),
        "CompactRevision": reply.compact_revision,
        "Canceled": bool(cancel_reason),
        "Created": False,
        "CancelReason": cancel_reason,
    }


class _Watch:
    """One running watch. Its output is never interleaved with another's."""

    def __init__(self, session: Session, spec: WatchSpec, lock: threading.Lock) -> None:
        self._session = session
        self._spec = spec
        self._lock = lock
        self.replies = session.client.watch_replies(spec.request, progress=True)

    def run(self) -> int:
        """Run until the server cancels the watch. Returns the exit code."""
        from kvorum import Compacted, EtcdError

        wants_progress = self._spec.request.progress_notify
        session = self._session
        try:
            with self.replies as replies:
                for reply in replies:
                    with self._lock:
                        if reply.events:
                            self._show(reply)
                        elif wants_progress or self.progress_requested:
                            self.progress_requested = False
                            session.write(f"progress notify: {reply.header.revision}\n")
                        session.flush()
                    for event in reply.events:
                        code = self._run_program(reply, event)
                        if code:
                            return code
        except EtcdError as error:
            with self._lock:
                sys.stderr.write(f"watch was canceled ({error.message})\n")
                final_response = WatchResponse(compact_revision=error.revision if isinstance(error, Compacted) else 0)
                if session.format == "json":
                    session.show(final_response, lambda: "", json=reply_json(final_response, error.message))
        return EXIT_CANCELED

    progress_requested = False

    def _show(self, reply: WatchResponse) -> None:
        session = self._session
        if self._spec.template is not None:
            for event in reply.events:
                session.write(event_line(self._spec.template, event, session.style))
        else:
            reply.watch_id = 0  # the ID is internal to the client
            session.show(
                reply,
                lambda: simple_events(reply.events, session.style),
                fields=lambda: fields_events(reply, session.style),
                json=reply_json(reply),
            )

    def _run_program(self, reply: WatchResponse, event: Any) -> int:
        program = self._spec.program
        if not program:
            return 0
        import subprocess

        variables = {
            "ETCD_WATCH_REVISION": str(reply.header.revision),
            "ETCD_WATCH_EVENT_TYPE": quoted(EVENT_TYPE_NAMES[event.type]),
            "ETCD_WATCH_KEY": quoted(event.kv.key),
            "ETCD_WATCH_VALUE": quoted(event.kv.value),
        }
        try:
            code = subprocess.run(
                program, env={**os.environ, **variables}, stdin=subprocess.DEVNULL, check=False
            ).returncode
            problem = f"exit status {code}" if code >= 0 else f"signal {-code}"
        except OSError as error:
            code, problem = EXIT_FAILED, format_os_error(error)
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
        session.warn_if_unreachable()
        for line in iter(stdin.read_line, ""):
            text = line.removesuffix("\n")
            try:
                tokens = split_words(text)
            except ValueError as error:
                raise CommandFailed(str(error), EXIT_BAD_INPUT) from None
            if tokens == ["progress"]:
                self._request_progress()
            elif not tokens or tokens[0] != "watch":
                sys.stderr.write(f"Invalid command {text} (only support watch)\n")
            else:
                self._start_watch(text, tokens[1:])
        raise CommandFailed("error reading watch request line: EOF", EXIT_BAD_INPUT)

    def _start_watch(self, text: str, arguments: list[str]) -> None:
        try:
            spec = parse_watch_spec(parse(WATCH.flags, arguments), os.environ)
        except (BadFlag, HelpRequested) as error:
            raise CommandFailed(str(error), EXIT_BAD_ARGUMENTS) from None
        except CommandFailed as error:
            if arguments[-1:] == ["--"]:
                raise
            sys.stderr.write(f"Invalid command {text} ({error.text})\n")
            return
        watch = _Watch(self._session, spec, self._lock)
        self._watches.append(watch)
        threading.Thread(target=self._run_watch, args=(watch,), daemon=True).start()

    def _run_watch(self, watch: _Watch) -> None:
        code = watch.run()
        if code == EXIT_FAILED:  # its program has failed
            self._session.flush()
            os._exit(code)
        self._watches.remove(watch)

    def _request_progress(self) -> None:
        """Request progress on one watch, which covers all since they use the same server."""
        for watch in self._watches[:1]:
            watch.progress_requested = True
            watch.replies.request_progress()
