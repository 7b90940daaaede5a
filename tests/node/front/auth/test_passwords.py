"""Passwords: their order and sharing with a worker of the test's own, and the process that really compares them."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from kvorum import errors
from kvorum.node.front.auth import passwords
from kvorum.node.front.auth.passwords import HEAD, TOO_LONG, WORKER_EXITED, PasswordProcess, PasswordQueue

COST = 4


class Worker:
    """Keeps the jobs; the test answers them."""

    slots = 2

    def __init__(self) -> None:
        self.jobs: list[bytes] = []
        self.passwords = PasswordQueue(COST, self)

    def send(self, packet: bytes) -> None:
        self.jobs.append(packet)

    def answer(self, is_right: bool) -> None:
        """Does the oldest job."""
        number = self.jobs.pop(0)[:8]
        self.passwords.on_result(number + bytes((is_right,)))


@pytest.fixture
def worker() -> Worker:
    return Worker()


def test_first_come_first_served(worker: Worker) -> None:
    said: list[object] = []
    for name in ("a", "b", "c"):
        worker.passwords.verify(name, b"hash", lambda right, name=name: said.append((name, right)))  # type: ignore[misc]
    assert [job[-1:] for job in worker.jobs] == [b"a", b"b"]
    worker.answer(True)
    assert said == [("a", True)]
    assert [job[-1:] for job in worker.jobs] == [b"b", b"c"]
    worker.answer(False)
    worker.answer(True)
    assert said == [("a", True), ("b", False), ("c", True)]
    assert worker.passwords.waiting == 0


def test_who_asks_the_same_shares_the_answer(worker: Worker) -> None:
    said: list[object] = []
    for _ in range(100):
        worker.passwords.verify("secret", b"hash", said.append)
    worker.passwords.verify("secret", b"other", said.append)
    assert len(worker.jobs) == 2
    worker.answer(True)
    assert said == [True] * 100
    worker.passwords.verify("secret", b"hash", said.append)
    assert len(worker.jobs) == 2, "an answer is not kept"


def test_who_has_gone_leaves_the_line(worker: Worker) -> None:
    said: list[object] = []
    leave = [worker.passwords.verify(f"{number}", b"hash", said.append) for number in range(4)]
    shared = worker.passwords.verify("3", b"hash", said.append)
    for gone in (leave[0], leave[2], shared):
        assert gone is not None
        gone()
        gone()
    assert worker.passwords.waiting == 2
    worker.answer(True)
    worker.answer(True)
    assert [job[-1:] for job in worker.jobs] == [b"3"]
    worker.answer(True)
    assert said == [True, True]
    assert worker.passwords.waiting == 0


def test_a_full_line_refuses(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "MAX_WAITING", 3)
    said: list[object] = []
    for _ in range(4):
        worker.passwords.verify("a", b"hash", said.append)
    worker.passwords.hash("a", said.append)
    assert said == [errors.REQUEST_TOO_MANY_REQUESTS] * 2


def test_what_a_worker_had_fails_with_it(worker: Worker) -> None:
    said: list[object] = []
    for name in ("a", "b", "c"):
        worker.passwords.verify(name, b"hash", said.append)
    worker.jobs.clear()
    worker.passwords.on_worker_exit()
    assert said == [WORKER_EXITED] * 2
    worker.answer(True)
    assert said == [WORKER_EXITED] * 2 + [True]


@pytest.mark.parametrize(
    ("cost", "own_cost", "taken"), [(16, 10, True), (17, 10, False), (31, 10, False), (18, 18, True)]
)
def test_a52_a_hash_that_would_take_too_long_is_that_of_nobody(
    worker: Worker, cost: int, own_cost: int, taken: bool
) -> None:
    worker.passwords = PasswordQueue(own_cost, worker)
    hashed = b"$2a$%d$" % cost + b"h" * 53
    worker.passwords.verify("secret", hashed, lambda _: None)
    ((_, job),) = [(HEAD.unpack_from(job), job[HEAD.size : -len("secret")]) for job in worker.jobs]
    assert job == (hashed if taken else b"$2a$%d$" % own_cost + b"." * 53)


class Running:
    """The process, and a loop that waits for its answers."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.process = PasswordProcess(loop.add_reader, loop.remove_reader)
        self.passwords = self.process.passwords = PasswordQueue(COST, self.process)

    def ask(self, begin: Callable[[Callable[[Any], None]], object]) -> Any:
        async def asked() -> Any:
            answer = self.loop.create_future()
            begin(answer.set_result)
            return await asyncio.wait_for(answer, 30)

        return self.loop.run_until_complete(asked())


@pytest.fixture
def running() -> Iterator[Running]:
    with asyncio.Runner() as runner:
        made = Running(runner.get_loop())
        yield made
        made.process.close()


def test_a_password_has_its_hash_and_no_other(running: Running) -> None:
    hashed = running.ask(lambda done: running.passwords.hash("pässword", done))
    assert hashed.startswith(f"$2a${COST:02}$")
    assert len(hashed) == 60

    def is_right(password: str, hashed: bytes) -> Any:
        return running.ask(lambda done: running.passwords.verify(password, hashed, done))

    assert is_right("pässword", hashed.encode()) is True
    assert is_right("password", hashed.encode()) is False
    assert is_right("pässword", b"") is False, "A7: that of nobody"
    assert is_right("pässword", b"$2a$10$no hash at all") is False, "A53"
    assert is_right("", running.ask(lambda done: running.passwords.hash("", done)).encode()) is True, "A9"


def test_what_is_stored_and_is_no_hash_fits_no_password_and_harms_no_login(running: Running) -> None:
    for stored in (b"$2a$04$", b"no", b"$2a$04$" + b"." * 300, b"\xff" * 60):
        right = running.ask(lambda done, stored=stored: running.passwords.verify("a", stored, done))
        assert right is False, f"A52: {stored!r}"
    for _ in range(running.process.slots + 1):  # all threads are there
        assert running.ask(lambda done: running.passwords.hash("a", done)).startswith("$2a$")


def test_passwords_are_checked_at_the_priority_of_the_front(running: Running) -> None:
    for _ in range(running.process.slots):
        running.ask(lambda done: running.passwords.hash("a", done))
    child = running.process._child
    assert child is not None
    threads = [int(task.name) for task in Path(f"/proc/{child.pid}/task").iterdir()]
    assert {os.getpriority(os.PRIO_PROCESS, thread) for thread in threads} == {os.getpriority(os.PRIO_PROCESS, 0)}


def test_only_72_bytes_count(running: Running) -> None:
    assert running.ask(lambda done: running.passwords.hash("a" * 73, done)) == TOO_LONG
    hashed = running.ask(lambda done: running.passwords.hash("a" * 72, done)).encode()
    assert running.ask(lambda done: running.passwords.verify("a" * 80, hashed, done)) is True


def test_a_process_that_ends_is_replaced(running: Running) -> None:
    running.ask(lambda done: running.passwords.hash("a", done))
    child = running.process._child
    assert child is not None and child.pid is not None

    def begin(done: Callable[[Any], None]) -> None:
        os.kill(child.pid, signal.SIGKILL)
        running.passwords.hash("a", done)

    assert running.ask(begin) == WORKER_EXITED
    assert running.ask(lambda done: running.passwords.hash("a", done)).startswith("$2a$")
