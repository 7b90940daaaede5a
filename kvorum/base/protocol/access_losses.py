"""Describes the changes of users and roles that may have taken read permission from an open watch (W24).

A *loss* only selects the watches that must be checked again, so it may cover too much, but never too little. A
keyspace's *access version* counts its losses since the member started.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final, NamedTuple

from kvorum.base.protocol.ranges import FROM_KEY, overlap
from kvorum.pb.relay_pb2 import AccessLosses

ANY_USER: Final = b"*"

MAX_LOSSES: Final = 1024
"""How many a log retains. Watches that have missed more are all checked again."""

MAX_RULES: Final = 8
"""Limits the comparisons per watch. More losses than this, apart from those of single users, select every watch."""

MAX_CHECKS: Final = 256
"""The watches in one request for verdicts. It takes a few milliseconds in each process, even if all are denied."""

NOTICE_WATCH_ID: Final = -2
"""The watch ID of the response in which a member reports losses to a proxy."""

SIGNATURE_BYTES: Final = 32
"""A watch grant is the signature of its range. A proxy that presents it appends the identity of a token's user."""

Range = tuple[bytes, bytes]

ALL_KEYS: Final[Range] = (b"", FROM_KEY)


class Loss(NamedTuple):
    """A user may have lost keys of this range. A name that ends with `*` stands for all names with that prefix."""

    user: bytes
    key: bytes = b""
    range_end: bytes = FROM_KEY


EVERYTHING: Final = Loss(ANY_USER)


class LossLog:
    """The recent losses of one keyspace."""

    __slots__ = ("_recent", "_suspicions", "version")

    def __init__(self) -> None:
        self.version = 0
        self._recent: deque[Loss] | None = None
        self._suspicions: dict[int, Suspicion] | None = None

    def add(self, losses: Sequence[Loss]) -> None:
        if self._recent is None:  # most keyspaces never have a loss
            self._recent = deque(maxlen=MAX_LOSSES)
        self._recent.extend(losses)
        self.version += len(losses)
        self._suspicions = None

    def advance(self, version: int, losses: Sequence[Loss] = ()) -> None:
        """Follows another process's log, whose last `losses` lead to `version`. Any before them are unknown."""
        if self.version + len(losses) != version:
            self._recent = None
            self.version = version - len(losses)
        self.add(losses)

    def since(self, version: int) -> list[Loss]:
        """The losses after a version, or `EVERYTHING` if some are no longer known."""
        recent = self._recent or ()
        count = self.version - version
        if not 0 <= count <= len(recent):
            return [EVERYTHING]
        return list(islice(recent, len(recent) - count, None))

    def suspicion_since(self, version: int) -> Suspicion:
        """That of the losses after a version. It is cached, because most watches were reviewed at the same one."""
        if self._suspicions is None:
            self._suspicions = {}
        if version not in self._suspicions:
            self._suspicions[version] = Suspicion(self.since(version))
        return self._suspicions[version]


class Suspicion:
    """Selects the watches that some losses may concern."""

    __slots__ = ("_names", "_rules")

    def __init__(self, losses: Sequence[Loss]) -> None:
        self._names: set[bytes] = set()
        self._rules: list[Loss] = []
        for loss in dict.fromkeys(losses):
            if loss.user.endswith(ANY_USER):
                self._rules.append(loss)
            else:
                self._names.add(loss.user)
        if len(self._rules) > MAX_RULES:
            self._rules = [EVERYTHING]

    def ranges_of(self, name: bytes | None) -> list[Range]:
        """The ranges in which a user may have lost keys. None is a user whose name is not known."""
        if self._names and (name is None or name in self._names):
            return [ALL_KEYS]
        return [(key, end) for user, key, end in self._rules if name is None or name.startswith(user[:-1])]

    def for_range(self, key: bytes, range_end: bytes) -> Callable[[bytes | None], bool] | None:
        """Returns a function that tells by name whether a user may have lost a key of this range, if any user may."""
        prefixes = tuple(user[:-1] for user, *lost in self._rules if overlap(key, range_end, *lost))
        names = self._names
        if not (prefixes or names):
            return None
        return lambda name: name is None or name in names or name.startswith(prefixes)


def encode_losses(version: int, losses: Sequence[Loss]) -> bytes:
    message = AccessLosses(version=version)
    for user, key, range_end in losses:
        message.losses.add(user=user, key=key, range_end=range_end)
    return message.SerializeToString()


def decode_losses(data: bytes) -> tuple[int, list[Loss]]:
    message = AccessLosses.FromString(data)
    return message.version, [Loss(loss.user, loss.key, loss.range_end) for loss in message.losses]


def with_identity(grant: bytes, identity: bytes) -> bytes:
    """The watch grant for the same range and another user. Empty if there is no watch grant."""
    return grant and grant[:SIGNATURE_BYTES] + identity
