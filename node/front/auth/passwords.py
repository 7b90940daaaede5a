"""bcrypt password hashing in threads of the front. bcrypt releases the GIL, so logins do not delay other requests.

One hash takes 50 ms of CPU by design. There is one thread per usable CPU, at normal priority. On a busy machine, a
lower priority or the start of a subprocess would make a login exceed the 2 s timeout of etcd's clients.
"""

from __future__ import annotations

import asyncio
import secrets
import struct
import threading
import weakref
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from importlib import import_module
from queue import SimpleQueue
from typing import Any, Final, Protocol

from kvorum.base.runtime.cpus import usable_cpus
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.errors import Code, Status

HASH_MAX_BYTES: Final = 72
"""bcrypt's input limit. As in etcd, verification ignores the rest of a longer password."""

BCRYPT_SIZES: Final = (59, 60)
"""Valid bcrypt hash lengths. Any other stored hash (A52) matches no password."""

MAX_COST: Final = 16
"""Cost limit for client-supplied hashes (A52), since any client can attempt a login: 3 s of CPU, against 30 hours at
cost 31. Only --bcrypt-cost raises the limit."""

TOO_LONG: Final = Status(Code.UNKNOWN, "bcrypt: password length exceeds 72 bytes")

MAX_WAITING: Final = 10_000
"""Callers per queue. A fleet's logins wait only for their first hash, or behind wrong passwords."""

MAX_MATCHES: Final = 4096

HEAD: Final = struct.Struct("<QB")
"""Packet header: the job number and the length of the hash that precedes the password."""

ResultCallback = Callable[[Any], None]
"""Gets the result, or a Status."""


class Worker(Protocol):
    """The interface of the hashing worker. Results go to `PasswordQueue.on_result`."""

    slots: int

    def send(self, packet: bytes) -> None:
        """Submits a job. Never blocks with at most `slots` jobs in flight."""


class _Job:
    __slots__ = ("callers", "digest", "hashed", "is_running", "password")

    def __init__(self, password: bytes, hashed: bytes | None, digest: bytes | None = None) -> None:
        self.password = password
        self.hashed = hashed
        self.digest = digest
        """Identifies a check whose result can be shared."""
        self.is_running = False
        self.callers: dict[int, ResultCallback] = {}


class PasswordQueue:
    """A FIFO queue of callers that wait for bcrypt. A fleet that logs in as one user costs one hash, because matches
    are remembered and identical checks share a job.

    That must not reveal a correct guess cheaply. So a caller succeeds only at the head of the queue and with a free
    slot, where a wrong password would have started a job that cannot be cancelled.
    """

    def __init__(self, cost: int, worker: Worker) -> None:
        """`cost` applies to new hashes: 2**cost rounds."""
        self.max_cost = max(MAX_COST, cost)
        """A hash with a higher cost matches no password."""
        self._cost = cost
        self._worker = worker
        self._queue: OrderedDict[int, _Job] = OrderedDict()  # by caller
        self._running: dict[int, _Job] = {}  # by the caller that started it
        self._jobs: dict[bytes, _Job] = {}  # by digest
        self._matches: OrderedDict[bytes, None] = OrderedDict()  # digests, in order of last use
        self._digest_key = secrets.token_bytes(32)
        self._next_id = 1
        self._is_dispatching = False
        self.waiting = 0
        """The number of callers without a result."""

    def hash(self, password: str, on_done: ResultCallback) -> None:
        """Calls `on_done` with the bcrypt hash or an error Status."""
        encoded = password.encode()
        if len(encoded) > HASH_MAX_BYTES:
            on_done(TOO_LONG)
        elif self.waiting >= MAX_WAITING:
            on_done(reject(Reason.CALL_LIMIT))
        else:
            self._enqueue(_Job(encoded, None), on_done)

    def verify(
        self, password: str, hashed: bytes, on_done: ResultCallback, user: bytes = b""
    ) -> Callable[[], None] | None:
        """Calls `on_done` with whether the password matches, or with an error Status. An empty hash (unknown user)
        takes as long to fail as any other.

        Only checks for the same `user` share a job. All unknown users have the same hash, so sharing would reveal them.

        Returns a cancel function, or None if `on_done` was already called.
        """
        if self.waiting >= MAX_WAITING:
            on_done(reject(Reason.CALL_LIMIT))
            return None
        encoded = password.encode()[:HASH_MAX_BYTES]
        check = b"%d %d %b%b%b" % (len(encoded), len(hashed), encoded, hashed, user)
        digest = blake2b(check, key=self._digest_key, digest_size=32).digest()
        job = self._jobs.setdefault(digest, _Job(encoded, hashed, digest))
        caller = self._enqueue(job, on_done)
        return partial(self._cancel, job, caller) if caller in job.callers else None

    def for_keyspace(self) -> PasswordQueue:
        """A queue that passes one job at a time to this one, so that a tenant's logins cannot starve the others."""
        worker = _SerialWorker(self._enqueue)
        queue = PasswordQueue(self._cost, worker)
        worker.queue = weakref.ref(queue)
        return queue

    def on_result(self, packet: bytes) -> None:
        job_id, matches = HEAD.unpack_from(packet)
        job = self._running.pop(job_id)
        job.is_running = False
        callers = list(job.callers)
        if matches and job.digest is not None:
            self._matches[job.digest] = None
            if len(self._matches) > MAX_MATCHES:
                self._matches.popitem(last=False)
            callers = [caller for caller in callers if caller not in self._queue]
        self._finish(job, callers, bool(matches) if job.hashed is not None else packet[HEAD.size :].decode())
        self._dispatch()

    def on_worker_failure(self, status: Status) -> None:
        """The worker did not start, and its jobs are lost; the next job tries again."""
        lost, self._running = self._running, {}
        for job in lost.values():
            job.is_running = False
            self._finish(job, [caller for caller in job.callers if caller not in self._queue], status)
        self._dispatch()

    def _enqueue(self, job: _Job, on_done: ResultCallback) -> int:
        caller = self._next_id
        self._next_id += 1
        self.waiting += 1
        job.callers[caller] = on_done
        self._queue[caller] = job
        self._dispatch()
        return caller

    def _cancel(self, job: _Job, caller: int) -> None:
        if caller in job.callers:
            self._remove_callers(job, [caller])

    def _finish(self, job: _Job, callers: list[int], result: object) -> None:
        for on_done in self._remove_callers(job, callers):
            on_done(result)

    def _remove_callers(self, job: _Job, callers: list[int]) -> list[ResultCallback]:
        self.waiting -= len(callers)
        for caller in callers:
            self._queue.pop(caller, None)
        callbacks = [job.callers.pop(caller) for caller in callers]
        if job.digest is not None and not job.callers and not job.is_running:
            del self._jobs[job.digest]
        return callbacks

    def _dispatch(self) -> None:
        if self._is_dispatching:  # a callback has queued another check
            return
        self._is_dispatching = True
        try:
            while self._queue and len(self._running) < self._worker.slots:
                caller, job = self._queue.popitem(last=False)
                if job.digest is not None and job.digest in self._matches:
                    self._matches.move_to_end(job.digest)
                    self._finish(job, [caller], True)
                elif not job.is_running:
                    job.is_running = True
                    self._running[caller] = job
                    self._worker.send(self._encode_job(caller, job))
        finally:
            self._is_dispatching = False

    def _encode_job(self, job_id: int, job: _Job) -> bytes:
        """Encodes a job. bcrypt settings without a hash request a new hash."""
        hashed = settings = b"$2a$%02d$" % self._cost
        if job.hashed is not None:
            hashed = job.hashed if 0 < cost_of(job.hashed) <= self.max_cost else settings + b"." * 53  # a dummy hash
        return HEAD.pack(job_id, len(hashed)) + hashed + job.password


class _SerialWorker:
    """The Worker of a keyspace's queue."""

    slots = 1
    queue: Callable[[], PasswordQueue | None]

    def __init__(self, enqueue: Callable[[_Job, ResultCallback], int]) -> None:
        self._enqueue = enqueue

    def send(self, packet: bytes) -> None:
        queue = self.queue()
        assert queue is not None
        job_id, length = HEAD.unpack_from(packet)
        hashed, password = packet[HEAD.size : HEAD.size + length], packet[HEAD.size + length :]

        def on_done(result: Status | str | bool) -> None:
            if isinstance(result, Status):
                queue.on_worker_failure(result)
            else:
                queue.on_result(HEAD.pack(job_id, bool(result)) + (result.encode() if isinstance(result, str) else b""))

        self._enqueue(_Job(password, hashed if cost_of(hashed) else None), on_done)


def cost_of(hashed: bytes) -> int:
    cost = hashed[4:6]
    return int(cost) if len(hashed) in BCRYPT_SIZES and cost.isdigit() else 0


class PasswordThreads:
    """The Worker of a front's `queue`, started by the first job."""

    def __init__(self, cost: int, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._max_threads = usable_cpus()
        self.slots = 2 * self._max_threads
        self.queue = PasswordQueue(cost, self)
        self._jobs: SimpleQueue[bytes] = SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._is_failing = self._is_closed = False

    def send(self, packet: bytes) -> None:
        """If no thread can start, the jobs of this event loop iteration fail."""
        if self._is_failing or self._is_closed:
            return
        if len(self._threads) < self._max_threads:
            try:
                import_module("bcrypt")
                thread = threading.Thread(target=self._do_jobs, name="passwords", daemon=True)
                thread.start()
                self._threads.append(thread)
            except (OSError, ImportError, RuntimeError) as error:  # no free descriptor, memory or thread
                if not self._threads:
                    self._is_failing = True
                    self._loop.call_soon(self._fail_jobs, (getattr(error, "strerror", "") or str(error)).lower())
                    return
        self._jobs.put(packet)

    def close(self) -> None:
        """Does not wait for the threads, because a hash can take seconds."""
        self._is_closed = True
        for _ in self._threads:
            self._jobs.put(b"")

    def _fail_jobs(self, reason: str) -> None:
        self._is_failing = False
        text = f"cannot start the password hashing process: {reason}"  # Released clients match this text.
        self.queue.on_worker_failure(Status(Code.UNAVAILABLE, text))

    def _do_jobs(self) -> None:
        while (packet := self._jobs.get()) and not self._is_closed:
            result = _do_job(packet)
            with suppress(RuntimeError):  # The loop has closed meanwhile.
                self._loop.call_soon_threadsafe(self.queue.on_result, result)


def _do_job(packet: bytes) -> bytes:
    import bcrypt  # lazy: many members never check a password

    job_id, length = HEAD.unpack_from(packet)
    hashed, password = packet[HEAD.size : HEAD.size + length], packet[HEAD.size + length :]
    if length <= len(b"$2a$10$"):
        return HEAD.pack(job_id, 1) + bcrypt.hashpw(password, bcrypt.gensalt(int(hashed[4:6]), prefix=b"2a"))
    try:
        return HEAD.pack(job_id, bcrypt.checkpw(password, hashed))
    except ValueError:  # an invalid stored hash matches no password
        return HEAD.pack(job_id, False)
