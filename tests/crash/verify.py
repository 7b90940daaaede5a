"""Checks the clients' history against the members' final state."""

import pickle
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from kvorum import errors
from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.rpc_pb2 import HashKVRequest, RangeRequest, WatchCreateRequest, WatchRequest
from loadtest.harness.launcher import Server
from tests.calls import Api
from tests.crash.clients import END, PREFIX, Clients
from tests.linearizability.check import check
from tests.linearizability.history import Revision
from tests.waiting import DEADLINE_S

MAX_PROBLEMS_SHOWN = 10
MAX_PROBLEM_CHARACTERS = 1000


def read_revisions(server: Server, first: int, last: int) -> list[Revision]:
    """The revisions from `first` to `last`, as a new watcher at that member gets them."""
    found: list[Event] = []
    create = WatchCreateRequest(key=PREFIX, range_end=END, start_revision=first)
    requests = [WatchRequest(create_request=create)]
    with (
        Api(server.address) as api,
        api.watch_unread(requests, wait_for_ready=True, timeout_s=DEADLINE_S) as replies,
    ):
        for reply in replies:
            assert not reply.canceled, reply
            found += reply.events
            if found and found[-1].kv.mod_revision >= last:
                break
    return group_by_revision(found, last)


def group_by_revision(events: Iterable[Event], last: int) -> list[Revision]:
    by_revision: dict[int, list[Event]] = {}
    for event in events:
        if event.kv.mod_revision <= last:
            by_revision.setdefault(event.kv.mod_revision, []).append(event)
    return [Revision(number, tuple(found)) for number, found in by_revision.items()]


def hash_at(server: Server, revision: int) -> tuple[int, int]:
    """(hash, compacted revision) of that member's store as of a revision which it has caught up with."""
    with Api(server.address) as api:
        # These clusters have short election timeouts, so a busy machine may change their leader during the read.
        status = api.status(RangeRequest(key=PREFIX), wait_for_ready=True)
        if status == errors.LEADER_CHANGED:
            status = api.status(RangeRequest(key=PREFIX))
        assert not status.code, status
        reply = api(HashKVRequest(revision=revision))
        return reply.hash, reply.compact_revision


def find_problems(clients: Clients, members: Sequence[Server], last: int) -> list[str]:
    """Lists disagreements between members, and responses that no correct store can have given.

    Compacted revisions come from the first watcher, which must agree with the revisions that the members retain.
    """
    found = []
    history = clients.history()
    first_watcher = history.watches[0]
    history.revisions = group_by_revision(
        (event for received in first_watcher.received for event in received.events), last
    )
    hashes = [hash_at(member, last) for member in members]
    if len(set(hashes)) != 1:
        found.append(f"the stores differ at revision {last}: (hash, compacted) of each member are {hashes}")
    for member, (_, compacted) in zip(members, hashes, strict=True):
        expected = [revision for revision in history.revisions if revision.number > compacted]
        found += _differences(member.name, expected, read_revisions(member, max(1, compacted + 1), last))
    return found + check(history)


def _differences(name: str, expected: list[Revision], log: list[Revision]) -> list[str]:
    if log == expected:
        return []
    first_difference: Any = next(
        (pair for pair in zip(expected, log, strict=False) if pair[0] != pair[1]), "the end of the shorter"
    )
    return [
        f"the log of {name} is not what the first watcher had: "
        f"{len(log)} and {len(expected)} revisions, {first_difference}"
    ]


def verify(clients: Clients, members: Sequence[Server], last: int, folder: Path | None = None) -> None:
    """Raises with the first problems; all that was recorded is then in `folder`, as one pickle."""
    found = find_problems(clients, members, last)
    if found and folder is not None:
        (folder / "history.pickle").write_bytes(pickle.dumps((found, clients.history())))
    summaries = [" ".join(problem.split())[:MAX_PROBLEM_CHARACTERS] for problem in found[:MAX_PROBLEMS_SHOWN]]
    assert not found, "\n".join([f"{len(found)} problems", *summaries])
