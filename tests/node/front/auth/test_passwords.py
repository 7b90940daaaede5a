"""Password checks: queueing and deduplication with a fake worker, and the real bcrypt threads."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import Mock

import pytest

from kvorum import errors
from kvorum.node.front.auth import passwords
from kvorum.node.front.auth.passwords import HEAD, TOO_LONG, PasswordQueue, PasswordThreads
from tests.node.front.auth.fakes import COST, NO_THREAD, Worker
from tests.waiting import DEADLINE_S


@pytest.fixture
def worker() -> Worker:
    return Worker()


def test_password_checks_run_in_fifo_order(worker: Worker) -> None:
    results: list[object] = []
    for name in ("a", "b", "c"):
        worker.passwords.verify(name, b"hash", lambda right, name=name: results.append((name, right)))  # type: ignore[misc]
    assert [job[-1:] for job in worker.jobs] == [b"a", b"b"]
    worker.complete(True)
    assert results == [("a", True)]
    assert [job[-1:] for job in worker.jobs] == [b"b", b"c"]
    worker.complete(False)
    worker.complete(True)
    assert results == [("a", True), ("b", False), ("c", True)]
    assert worker.passwords.waiting == 0


def test_identical_concurrent_checks_share_one_bcrypt_job(worker: Worker) -> None:
    results: list[object] = []
    for _ in range(100):
        worker.passwords.verify("secret", b"hash", results.append)
    worker.passwords.verify("secret", b"other", results.append)
    assert len(worker.jobs) == 2
    worker.complete(True)
    assert results == [True] * 100


def test_checks_for_different_unknown_users_do_not_share_a_job(worker: Worker) -> None:
    for user in (b"nobody", b"nobody", b"other"):
        worker.passwords.verify("guess", b"", lambda _: None, user)
    assert len(worker.jobs) == 2


def test_only_a_match_with_the_same_hash_is_remembered(worker: Worker) -> None:
    results: list[object] = []
    for password, is_right in (("secret", True), ("guess", False), ("guess", False)):
        worker.passwords.verify(password, b"hash", results.append)
        worker.complete(is_right)
    assert worker.passwords.verify("secret", b"hash", results.append) is None
    assert (results, worker.jobs) == ([True, False, False, True], [])
    worker.passwords.verify("secret", b"changed", results.append)
    assert (len(results), len(worker.jobs)) == (4, 1)


def test_least_recently_used_match_is_forgotten(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "MAX_MATCHES", 2)
    hashed = []
    for password in "abacab":
        if worker.passwords.verify(password, b"hash", lambda _: None):
            hashed.append(password)
            worker.complete(True)
    assert hashed == list("abcb")


@pytest.mark.parametrize("is_remembered", [True, False], ids=["remembered", "being checked for its owner"])
def test_correct_guess_succeeds_only_after_all_earlier_guesses_were_hashed(worker: Worker, is_remembered: bool) -> None:
    worker.passwords.verify("secret", b"hash", lambda _: None)
    if is_remembered:
        worker.complete(True)
    results: list[object] = []
    for number in range(20):
        worker.passwords.verify(f"guess{number}", b"hash", results.append)
    worker.passwords.verify("secret", b"hash", results.append)
    while worker.jobs:
        worker.complete(worker.jobs[0].endswith(b"secret"))
    assert results == [False] * 19 + [True, False]


def test_cancelling_guesses_does_not_free_their_slots(worker: Worker) -> None:
    worker.passwords.verify("secret", b"hash", lambda _: None)
    worker.complete(True)
    results: list[object] = []
    for password in ("a", "b", "c", "secret"):
        worker.passwords.verify(password, b"hash", results.append)()
    assert results == []
    assert [job[-1:] for job in worker.jobs] == [b"a", b"b"]


@pytest.mark.parametrize("is_right", [True, False])
def test_fleet_in_a_keyspace_costs_one_hash(worker: Worker, is_right: bool) -> None:
    queue, results = worker.passwords.for_keyspace(), []
    for _ in range(passwords.MAX_WAITING):
        queue.verify("secret", b"$2a$04$" + b"h" * 53, results.append)
    worker.complete(is_right)
    assert (results, worker.jobs, queue.waiting) == ([is_right] * passwords.MAX_WAITING, [], 0)


def test_cancelled_checks_leave_queue(worker: Worker) -> None:
    results: list[object] = []
    cancels = [worker.passwords.verify(f"{number}", b"hash", results.append) for number in range(4)]
    shared = worker.passwords.verify("3", b"hash", results.append)
    for cancel in (cancels[0], cancels[2], shared):
        assert cancel is not None
        cancel()
        cancel()
    assert worker.passwords.waiting == 2
    worker.complete(True)
    worker.complete(True)
    assert [job[-1:] for job in worker.jobs] == [b"3"]
    worker.complete(True)
    assert results == [True, True]
    assert worker.passwords.waiting == 0


def test_full_queue_rejects_with_too_many_requests(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "MAX_WAITING", 3)
    results: list[object] = []
    for _ in range(4):
        worker.passwords.verify("a", b"hash", results.append)
    worker.passwords.hash("a", results.append)
    assert results == [errors.REQUEST_TOO_MANY_REQUESTS] * 2


def test_worker_exit_fails_only_its_in_flight_checks(worker: Worker) -> None:
    results: list[object] = []
    for name in ("a", "b", "c"):
        worker.passwords.verify(name, b"hash", results.append)
    worker.jobs.clear()
    worker.passwords.on_worker_failure(NO_THREAD)
    assert results == [NO_THREAD] * 2
    worker.complete(True)
    assert results == [NO_THREAD] * 2 + [True]


@pytest.mark.parametrize(
    ("cost", "own_cost", "is_accepted"), [(16, 10, True), (17, 10, False), (31, 10, False), (18, 18, True)]
)
def test_a52_hash_with_excessive_bcrypt_cost_is_replaced_by_dummy_hash(
    worker: Worker, cost: int, own_cost: int, is_accepted: bool
) -> None:
    worker.passwords = PasswordQueue(own_cost, worker)
    hashed = b"$2a$%d$" % cost + b"h" * 53
    worker.passwords.verify("secret", hashed, lambda _: None)
    ((_, job),) = [(HEAD.unpack_from(job), job[HEAD.size : -len("secret")]) for job in worker.jobs]
    assert job == (hashed if is_accepted else b"$2a$%d$" % own_cost + b"." * 53)


class PasswordThreadsUnderTest:
    """The real password threads, and an event loop that waits for its results."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.worker = PasswordThreads(COST, loop)
        self.passwords = self.worker.queue

    def call(self, begin: Callable[[Callable[[Any], None]], object]) -> Any:
        async def wait_for_result() -> Any:
            future = self.loop.create_future()
            begin(future.set_result)
            return await asyncio.wait_for(future, DEADLINE_S)

        return self.loop.run_until_complete(wait_for_result())


@pytest.fixture
def running() -> Iterator[PasswordThreadsUnderTest]:
    with asyncio.Runner() as runner:
        made = PasswordThreadsUnderTest(runner.get_loop())
        yield made
        made.worker.close()


def test_bcrypt_hash_matches_only_its_password(running: PasswordThreadsUnderTest) -> None:
    hashed = running.call(lambda done: running.passwords.hash("pässword", done))
    assert hashed.startswith(f"$2a${COST:02}$")
    assert len(hashed) == 60

    def is_right(password: str, hashed: bytes) -> Any:
        return running.call(lambda done: running.passwords.verify(password, hashed, done))

    assert is_right("pässword", hashed.encode()) is True
    assert is_right("password", hashed.encode()) is False
    assert is_right("pässword", b"") is False, "A7: the hash of an unknown user"
    assert is_right("pässword", b"$2a$10$no hash at all") is False, "A53"
    assert is_right("", running.call(lambda done: running.passwords.hash("", done)).encode()) is True, "A9"


def test_malformed_stored_hash_matches_nothing_and_worker_survives(running: PasswordThreadsUnderTest) -> None:
    for stored in (b"$2a$04$", b"no", b"$2a$04$" + b"." * 300, b"\xff" * 60):
        right = running.call(lambda done, stored=stored: running.passwords.verify("a", stored, done))
        assert right is False, f"A52: {stored!r}"
    for _ in range(running.worker.slots + 1):  # all threads are there
        assert running.call(lambda done: running.passwords.hash("a", done)).startswith("$2a$")


def test_password_threads_run_at_same_priority_as_front(running: PasswordThreadsUnderTest) -> None:
    for _ in range(running.worker.slots):
        running.call(lambda done: running.passwords.hash("a", done))
    threads = [thread.native_id for thread in running.worker._threads]
    assert {os.getpriority(os.PRIO_PROCESS, thread) for thread in threads} == {os.getpriority(os.PRIO_PROCESS, 0)}


def test_password_over_72_bytes_is_rejected_on_hash_and_truncated_on_check(running: PasswordThreadsUnderTest) -> None:
    assert running.call(lambda done: running.passwords.hash("a" * 73, done)) == TOO_LONG
    hashed = running.call(lambda done: running.passwords.hash("a" * 72, done)).encode()
    assert running.call(lambda done: running.passwords.verify("a" * 80, hashed, done)) is True


def test_job_fails_only_while_no_thread_can_start(running, monkeypatch):
    def hash_one(*, can_start):
        with monkeypatch.context() as patch:
            if not can_start:
                patch.setattr("threading.Thread.start", Mock(side_effect=RuntimeError("can't start new thread")))
            return running.call(lambda done: running.passwords.hash("a", done))

    assert hash_one(can_start=False).message.endswith("can't start new thread")
    assert hash_one(can_start=True).startswith("$2a$")
    assert hash_one(can_start=False).startswith("$2a$")
