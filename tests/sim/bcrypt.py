"""Simulated password hashing: the queue is real, the computation is not."""

from __future__ import annotations

from random import Random

from kvorum.node.front.auth.passwords import HEAD, PasswordQueue
from tests.sim.worker import Worker

SETTINGS = b"$2a$10$"
HASH_BYTES = 60


class SimulatedBcrypt:
    """Compares passwords as plain text, after a delay."""

    slots = 2

    def __init__(self, worker: Worker, random: Random) -> None:
        self._worker = worker
        self._random = random
        self.passwords = PasswordQueue(10, self)

    def send(self, packet: bytes) -> None:
        """See `kvorum.node.front.auth.passwords.Worker`."""
        number, length = HEAD.unpack_from(packet)
        hashed, password = packet[HEAD.size : HEAD.size + length], packet[HEAD.size + length :]
        new_hash = (SETTINGS + password).ljust(HASH_BYTES, b".")
        response = HEAD.pack(number, 1) + new_hash if length <= len(SETTINGS) else HEAD.pack(number, hashed == new_hash)
        self._worker.call_later(self._random.uniform(0.001, 0.1), lambda: self.passwords.on_result(response))
