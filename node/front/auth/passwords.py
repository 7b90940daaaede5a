"""bcrypt password hashing in a subprocess of the front, so that logins do not delay other requests.

One hash takes 50 ms of CPU by design. The subprocess has one thread per usable CPU, at normal priority: at a lower
one, a login on a busy machine exceeds the 2 s timeout of etcd's clients. It starts on demand and exits with its front.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
import struct
import threading
import weakref
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from queue import SimpleQueue
from typing import Any, Final, Protocol

from kvorum.base.runtime.cpus import usable_cpus
from kvorum.base.runtime.lifeline import InheritedFd, tie_to_parent
from kvorum.base.runtime.spawn import ChildProcess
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

WORKER_EXITED: Final = Status(Code.UNAVAILABLE, "the password hashing process has exited")

HEAD: Final = struct.Struct("<QB")
"""Packet header: the job number and the length of the hash that precedes the password."""

_PACKET_BYTES: Final = 512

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

    def on_worker_exit(self, status: Status = WORKER_EXITED) -> None:
        """The worker exited or did not start, and its jobs are lost; the next job starts a new one."""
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
                queue.on_worker_exit(result)
            else:
                queue.on_result(HEAD.pack(job_id, bool(result)) + (result.encode() if isinstance(result, str) else b""))

        self._enqueue(_Job(password, hashed if cost_of(hashed) else None), on_done)


def cost_of(hashed: bytes) -> int:
    cost = hashed[4:6]
    return int(cost) if len(hashed) in BCRYPT_SIZES and cost.isdigit() else 0


class PasswordProcess:
    """The Worker subprocess, started by the first job.

    `add_reader` and `remove_reader` come from the event loop. The creator sets `passwords`.
    """

    def __init__(
        self, add_reader: Callable[[int, Callable[[], None]], object], remove_reader: Callable[[int], object]
    ) -> None:
        self._add_reader = add_reader
        self._remove_reader = remove_reader
        self._threads = usable_cpus()
        self.slots = 2 * self._threads
        self.passwords: PasswordQueue | None = None
        self._socket: socket.socket | None = None
        self._child: ChildProcess | None = None
        self._is_failing = False

    def start(self) -> socket.socket | None:
        """Starts the process unless it runs; returns the socket to it.

        If it cannot start, the jobs of this event loop iteration fail, and the next one tries again.
        """
        if self._socket is None and not self._is_failing:
            try:
                self._socket = self._spawn()
            except OSError as error:  # no free descriptor, memory or process
                self._is_failing = True
                asyncio.get_running_loop().call_soon(self._fail_jobs, (error.strerror or str(error)).lower())
        return self._socket

    def _fail_jobs(self, reason: str) -> None:
        assert self.passwords is not None
        self._is_failing = False
        self.passwords.on_worker_exit(Status(Code.UNAVAILABLE, f"cannot start the password hashing process: {reason}"))

    def send(self, packet: bytes) -> None:
        if (sock := self.start()) is not None:
            with suppress(ConnectionError):  # if it just exited, the event loop will notice
                sock.send(packet)

    def close(self) -> None:
        """Stops the subprocess; pending jobs get no result."""
        if self._socket is not None:
            self._remove_reader(self._socket.fileno())
            self._socket.close()
            self._socket = None
        if self._child is not None:
            self._child.kill()
            self._child.join()
            self._child.close()
            self._child = None

    def _spawn(self) -> socket.socket:
        parent_end, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with child_end:
            arguments = (os.getpid(), InheritedFd(child_end.fileno()), self._threads)
            child = ChildProcess(_serve, arguments, "kvorum-passwords")
            try:
                child.start()
            except OSError:
                parent_end.close()
                raise
        self._child = child
        parent_end.setblocking(False)
        self._add_reader(parent_end.fileno(), self._on_readable)
        return parent_end

    def _on_readable(self) -> None:
        assert self._socket is not None
        assert self.passwords is not None
        try:
            packet = self._socket.recv(_PACKET_BYTES)
        except BlockingIOError:
            return
        except ConnectionError:
            packet = b""
        if packet:
            self.passwords.on_result(packet)
        else:
            self.close()
            self.passwords.on_worker_exit()


def _serve(parent_pid: int, link: InheritedFd, threads: int) -> None:
    """The subprocess's main loop. bcrypt releases the GIL, so its threads run in parallel."""
    tie_to_parent(parent_pid, "kvorum-passwords")
    jobs: SimpleQueue[bytes] = SimpleQueue()
    with socket.socket(fileno=link.fd) as sock:
        for _ in range(threads):
            threading.Thread(target=_do_jobs, args=(sock, jobs), daemon=True).start()
        while packet := sock.recv(_PACKET_BYTES):
            jobs.put(packet)


def _do_jobs(sock: socket.socket, jobs: SimpleQueue[bytes]) -> None:
    while True:
        _do_job(sock, jobs.get())


def _do_job(sock: socket.socket, packet: bytes) -> None:
    import bcrypt  # only the subprocess needs it

    job_id, length = HEAD.unpack_from(packet)
    hashed, password = packet[HEAD.size : HEAD.size + length], packet[HEAD.size + length :]
    if length <= len(b"$2a$10$"):
        new_hash = bcrypt.hashpw(password, bcrypt.gensalt(int(hashed[4:6]), prefix=b"2a"))
        sock.send(HEAD.pack(job_id, 1) + new_hash)
        return
    try:
        matches = bcrypt.checkpw(password, hashed)
    except ValueError:  # an invalid stored hash matches no password
        matches = False
    sock.send(HEAD.pack(job_id, matches))
