"""Checks that a watcher received all its events: whole revisions, in order, once (docs/architecture.md, rule 6)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from kvorum.pb.mvcc_pb2 import Event
from tests.linearizability.history import Watch, format_one_line
from tests.linearizability.replay import Replay, contains


def check_watch(watch: Watch, replay: Replay) -> Iterator[str]:
    """Yields the violations."""
    revision = watch.start_revision - 1  # all up to here was received
    for received in watch.received:
        last_revision = received.events[-1].kv.mod_revision if received.events else received.revision
        if last_revision > replay.last:
            yield f"it saw revision {last_revision}, which was lost"
            return
        if received.events and last_revision > received.revision:
            yield f"a response of revision {received.revision} has an event of {last_revision}"
        expected = _expected_events(watch, replay, revision + 1, last_revision)
        if not _events_match(watch, list(received.events), expected, replay):
            yield (
                f"after revision {revision} it received {_format_events(received.events)} "
                f"instead of {_format_events(expected)}"
            )
            return
        revision = max(revision, last_revision)
    missing = _expected_events(watch, replay, revision + 1, min(watch.seen_to, replay.last))
    if missing:
        yield f"after revision {revision} it never received {_format_events(missing)}"


def _format_events(events: Iterable[Event]) -> str:
    return " ".join(format_one_line(event) for event in events) or "nothing"


def _expected_events(watch: Watch, replay: Replay, start: int, end: int) -> list[Event]:
    return [
        event
        for revision in range(start, end + 1)
        for event in replay.events(revision)
        if contains(watch.key, watch.range_end, event.kv.key)
        and not (watch.no_puts if event.type == Event.PUT else watch.no_deletes)
    ]


def _events_match(watch: Watch, received: list[Event], expected: list[Event], replay: Replay) -> bool:
    if len(received) != len(expected):
        return False
    for actual, wanted_event in zip(received, expected, strict=True):
        if actual.type != wanted_event.type or actual.kv != wanted_event.kv:
            return False
        if actual.HasField("prev_kv"):
            before = replay.value_at(actual.kv.key, actual.kv.mod_revision - 1)
            if not watch.prev_kv or before is None or actual.prev_kv != before:
                return False
    return True
