"""Checks the output of the client programs against the members' final history."""

from collections import defaultdict

from kvorum import Client


def history(address, after):
    """One member's events after a revision, up to the key `end`, in the form that the programs print."""
    found = []
    with Client(address, timeout=60) as db, db.watch(prefix="", after=after) as changes:
        for change in changes:
            found += [(change.revision, event.kind, event.name, event.text) for event in change]
            if any(event.name == "end" for event in change):
                return found
    raise AssertionError("the watch has ended")


def records_of(program, kind):
    return [tuple(line[1:]) for line in program.records if line[0] == kind]


def check_watch(program, events):
    """No event is lost, repeated or out of order. A killed program must have seen a prefix."""
    received = records_of(program, "event")
    expected = events[: len(received)] if program.killed else events
    if received != expected:
        at = next(
            (n for n, pair in enumerate(zip(received, expected, strict=False)) if pair[0] != pair[1]), len(expected)
        )
        raise AssertionError(
            f"{program.name}: event {at} of {len(expected)}: {received[at:][:3]}, not {expected[at:][:3]}"
        )


def check_writes(program, events):
    """Acknowledged writes exist at their revision, definite failures do not exist, and no write is applied twice."""
    revisions = defaultdict(list)
    for revision, _, name, text in events:
        if name.startswith("key/"):
            revisions[text].append(revision)
    for text, revision, maybe_applied in records_of(program, "put"):
        found = revisions[text]
        if revision > events[-1][0]:
            continue  # written after the key `end`
        assert found == [revision] if revision else len(found) <= maybe_applied, (program.name, text, revision, found)


def check_mutual_exclusion(resource, holders, events):
    """Checks mutual exclusion, and that holders follow the order of their fences. Returns the number of holders."""
    created = {}
    for revision, kind, name, _ in events:
        if kind == "put" and name.startswith(f"{resource}/"):
            created.setdefault(name, revision)
    held = defaultdict(list)
    for holder in holders:
        for held_resource, fence, key, at in records_of(holder, "held"):
            if held_resource == resource and (fence is None or fence <= events[-1][0]):
                assert fence in (None, created[key])
                held[created[key]].append(at)
    previous = None
    for fence, times in sorted(held.items()):
        assert previous is None or previous[1] < min(times), (
            f"{resource}: {fence} held it {previous[1] - min(times)} s before {previous[0]} released it"
        )
        previous = fence, max(times)
    written = [int(text) for _, _, name, text in events if name == f"fence/{resource}"]
    assert written == sorted(set(written))
    assert set(written) <= set(created.values())
    return len(held)
