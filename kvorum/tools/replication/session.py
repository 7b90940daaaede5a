"""Keeps a replica current for as long as one watch on its source lasts.

A *replica* is a copy of a keyspace that applies the source's events at the same revisions. A *session* runs the
pipeline that copies those events. It also polls the source to measure the lag, copies compactions and users, which a
watch does not show, and *verifies* the replica by comparing HashKV on both sides. Verification is needed because a
watch that starts at the source's compact revision can omit events without an error.

A session compacts the replica's history only as far as the source has compacted its own, and it deletes no replica. It
fails with Diverged if the hashes differ, with WrongRole if the source no longer serves clients, and with TransientError
if the watch stalls or the source appears to have been restored.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any, Final, NoReturn, Protocol

from kvorum.client.retry_loop import TOOL_STEP, with_retries
from kvorum.errors import Code
from kvorum.pb.operator_pb2 import Changes, ClusterSettings, Description, Progress
from kvorum.tools.replication.checks import CheckedPair, compare_hashes, require_source
from kvorum.tools.replication.claim import Claim
from kvorum.tools.replication.pipeline import Pipeline, SharedBacklog
from kvorum.tools.replication.released import copy_released
from kvorum.tools.replication.spool import WatchSpool
from kvorum.tools.source.etcd import ETCD_USERS_POLL_S, Source
from kvorum.tools.source.interfaces import RETRY_DELAY_S, Host, ReplicationError, TransientError
from kvorum.tools.source.operator_client import OperatorClient, auth_version
from kvorum.tools.tasks import run_with_background

POLL_S: Final = 0.2
"""The interval between polls of the source, and therefore the resolution of the measured lag."""
SETTINGS_RETRY_S: Final = 60.0
USERS_POLL_S: Final = 2.0
ETCD_VERIFY_S: Final = 3600.0
"""The pause between verifications of etcd while no event can have been lost. Each hash stalls a member's writes."""
STALLED_S: Final = 60.0
"""A watch that is behind and delivers nothing for this long is opened again."""
MAX_LAG_SAMPLES: Final = 20_000
"""The limit on remembered polls whose revision the replica has not reached. Beyond it, the lag is overestimated."""
VERIFY_TRIES: Final = 20
VERIFY_BACKOFF_FACTOR: Final = 4
"""After a verification, the next waits this many times as long as it took, however often the source compacts."""


class SharedPolls(Protocol):
    """Replaces a session's own polls with those of a process that follows many keyspaces and polls them together."""

    async def next_position(self, unless: Description | None) -> tuple[Description, int]:
        """Returns the source's description and its Unix time in ms, from a poll that starts after this call.

        If `unless` is given, the call may wait until the source differs from that description.
        """

    def hashing(self) -> AbstractAsyncContextManager[object]:
        """Returns a context to hold during a verification, which limits how many start at once."""


class StandbyPolicy(SharedPolls, Protocol):
    """Everything in which the session of one keyspace among many differs from that of a single replica."""

    @property
    def backlog(self) -> SharedBacklog:
        """The limit on buffered events that all sessions of the process share."""

    async def maintain(self, claim: Claim) -> None:
        """Runs beside the session, and ends it by returning."""


class ReplicationSession:
    """Replication over one watch. After a failure the caller checks the source again, since it may have been restored.

    A session starts *unverified*, unless the checks before it have compared hashes. A matching hash makes it *intact*:
    no event can have been lost. It stays intact until the source compacts past `_intact_revision`, and then needs
    another verification.

    Invariants:
    - The source keeps the cluster ID and epoch that it had at the start. Its revision is never below one that the watch
      has delivered. Otherwise the session fails.
    - `_intact_revision` and `_auth_version` never fall.
    - The replica is compacted only at a revision that it has reached and that the source has compacted at.
    """

    def __init__(
        self,
        source: Source,
        claim: Claim,
        pipeline: Pipeline,
        pair: CheckedPair,
        host: Host,
        polls: SharedPolls | None = None,
    ) -> None:
        self._polls = polls
        self._polled = asyncio.Event()
        self._source = source
        self._claim = claim
        self._pipeline = pipeline
        self._host = host
        self._initial = self._latest = pair.source
        self._auth_version = auth_version(pair.replica.users)
        self._cluster_settings = pair.replica.cluster_settings
        self._released_version = 0
        """The version of the source's released names that this session has copied."""
        self._samples: deque[tuple[int, int]] = deque(maxlen=MAX_LAG_SAMPLES)
        """The revision and Unix time of each poll that the replica has not caught up with, oldest first."""
        self._now = asyncio.get_running_loop().time
        self._verified_at = 0.0
        self._intact_revision = 0
        """The replica is known to equal the source up to this revision. It is 0 until the first verification."""
        if pair.verified is not None:
            self._record_verification(pair.verified)

    async def run[T](self, main: Coroutine[Any, Any, T]) -> T:
        """Copies events to the replica until `main` returns. The caller must run the pipeline's `read` meanwhile."""
        return await run_with_background(main, self._pipeline.write(self._claim), self._track_source())

    async def maintain(self) -> NoReturn:
        """Copies compactions, users and settings forever, and verifies the replica at first and after compactions."""
        await run_with_background(
            self._follow_compactions(), self._follow_users(), self._follow_settings(), self._follow_released_names()
        )

    async def _follow_compactions(self) -> NoReturn:
        claim = self._claim
        not_before = 0.0
        interval_s = ETCD_VERIFY_S if self._source.hash_stalls_writes else 0.0
        while True:
            await self.compact(self._latest.compact_revision)
            due = self._is_unverified()
            if self.is_intact(self._latest) and self._now() < self._verified_at + interval_s:
                due = False
            # A hash scans the whole store, so it waits until the replica has caught up with the session's start.
            if due and claim.revision >= self._initial.header.revision and self._now() >= not_before:
                async with nullcontext() if self._polls is None else self._polls.hashing():
                    started_at = self._now()
                    await self._try_verify()
                not_before = self._now() + (self._now() - started_at) * VERIFY_BACKOFF_FACTOR
            await asyncio.sleep(POLL_S)
            await self._wait_for_polls(
                lambda: self._is_unverified() or self._latest.compact_revision > claim.compact_revision
            )

    def _is_unverified(self) -> bool:
        """Returns whether the hashes were never compared in this session, or not since the last compaction."""
        claim = self._claim
        return not self._intact_revision or claim.compact_revision > claim.progress.verified_compact_revision

    async def _wait_for_polls(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._polled.clear()
            await self._polled.wait()

    async def _follow_users(self) -> NoReturn:
        while True:
            if not self._source.describes_users:
                await self.copy_users(Description(users=await self._source.auth_status()))
                await asyncio.sleep(ETCD_USERS_POLL_S)
            else:  # The regular polls of a kvorum source show its auth revision.
                await self._wait_for_polls(lambda: auth_version(self._latest.users) > self._auth_version)
                await self.copy_users(self._latest)
                await asyncio.sleep(USERS_POLL_S)

    async def _follow_settings(self) -> NoReturn:
        while True:
            await self._wait_for_polls(lambda: self._lacks_settings(self._latest))
            if not await self.copy_cluster_settings(self._latest):
                await asyncio.sleep(SETTINGS_RETRY_S)

    async def _follow_released_names(self) -> NoReturn:
        while True:
            await self._wait_for_polls(lambda: self._lacks_released_names(self._latest))
            is_copied = await self.copy_released_names(self._latest)
            await asyncio.sleep(USERS_POLL_S if is_copied else SETTINGS_RETRY_S)

    def _lacks_released_names(self, source: Description) -> bool:
        return not self._claim.entry.name and source.released_version > self._released_version

    def _lacks_settings(self, source: Description) -> bool:
        """Returns whether the replica is a default keyspace that lacks one of the source cluster's settings."""
        if self._claim.entry.name or not source.cluster_settings.version:
            return False
        merged = ClusterSettings()
        merged.CopyFrom(self._cluster_settings)
        merged.MergeFrom(source.cluster_settings)
        merged.version = max(merged.version, self._cluster_settings.version)
        return merged != self._cluster_settings

    async def _track_source(self) -> NoReturn:
        """Polls the source forever, and raises TransientError if the replica is behind and makes no progress."""
        revision = 0
        advanced_at = self._now()
        while True:
            was_caught_up = self._claim.revision >= self._latest.header.revision
            if self._polls is None:
                await self._poll()
            else:
                received = self._pipeline.received_revision
                self._observe(received, *await self._polls.next_position(self._latest if was_caught_up else None))
            if was_caught_up or revision != self._claim.revision or revision >= self._latest.header.revision:
                revision = self._claim.revision
                advanced_at = self._now()
            elif self._now() - advanced_at > STALLED_S:
                raise TransientError(f"replication has stalled at revision {revision}")
            if self._polls is None:
                await asyncio.sleep(POLL_S)

    async def _poll(self) -> Description:
        received = self._pipeline.received_revision
        polled_at_ms = self._host.now_ms()
        return self._observe(received, await self._source.position(), polled_at_ms)

    def _observe(self, received: int, position: Description, polled_at_ms: int) -> Description:
        """Records one poll of the source. `received` is the last revision that the watch had delivered before it."""
        require_source(position.entry)
        is_same_source = (position.header.cluster_id, position.entry.epoch) == (
            self._initial.header.cluster_id,
            self._initial.entry.epoch,
        )
        if not is_same_source or position.header.revision < received:
            raise TransientError("the source was replaced or restored")
        if self.is_intact(position):
            self._intact_revision = max(self._intact_revision, received)
        self._latest = position
        self._polled.set()
        self._claim.progress.source_revision = position.header.revision
        self._samples.append((position.header.revision, polled_at_ms))
        self._update_lag()
        return position

    def _update_lag(self) -> None:
        """Advances `caught_up_ms` to the time of the latest poll whose revision the replica has reached."""
        while self._samples and self._samples[0][0] <= self._claim.revision:
            polled_at_ms = self._samples.popleft()[1]
            progress = self._claim.progress
            # With shared polls, the standby's reporter advances this time too, and it must not move back.
            progress.caught_up_ms = polled_at_ms if self._polls is None else max(progress.caught_up_ms, polled_at_ms)

    def is_intact(self, source: Description) -> bool:
        """Returns whether it is certain that no event was lost since the last verification.

        A watch can omit events of the compact revision, but not if it has delivered that revision before the
        compaction.
        """
        return self._intact_revision >= max(1, source.compact_revision)

    async def wait_for_revision(self, revision: int) -> None:
        await self._pipeline.wait_until(lambda: self._claim.revision >= revision)
        self._update_lag()

    async def catch_up(self) -> Description:
        """Polls the source, waits until the replica has that revision and compaction, and returns the poll's result."""
        position = await self._poll()
        await self.wait_for_revision(position.header.revision)
        await self.compact(position.compact_revision)
        return position

    async def compact(self, revision: int) -> None:
        """Compacts the replica at the source's compact revision `revision`, unless it has not reached that yet."""
        if self._claim.compact_revision < revision <= self._claim.revision:
            await self._claim.send(Changes(compact_revision=revision))

    async def copy_users(self, source: Description) -> None:
        """Replaces the replica's users and roles with the source's, if `source` shows a newer auth revision."""
        if auth_version(source.users) > self._auth_version:
            users = await with_retries(self._source.users, TOOL_STEP)
            await self._claim.send(Changes(users=users))
            self._auth_version = max(self._auth_version, auth_version(users))
            self._host.info(f"Copied users and roles at auth revision {users.revision}")

    async def copy_cluster_settings(self, source: Description) -> bool:
        """Gives the replica's cluster the source's settings. Returns False if its members are too old to store them.

        Replication then continues, because a standby with its members' own settings is better than none.
        """
        if not self._lacks_settings(source):
            return True
        try:
            self._cluster_settings = await self._claim.target.update_cluster(source.cluster_settings)
        except ReplicationError as error:
            if not _needs_upgrade(error):
                raise
            self._host.warn(f"Warning: the replica lacks the source's settings: {error}")
            return False
        self._host.info("Copied the cluster's settings")
        return True

    async def copy_released_names(self, source: Description) -> bool:
        """Gives the replica's cluster the source's released names. Returns False if its members are too old."""
        if not self._lacks_released_names(source):
            return True
        assert isinstance(self._source, OperatorClient), "etcd has no released names"
        released = await self._source.released_names()
        try:
            await copy_released(released, self._claim.target)
        except ReplicationError as error:
            if not _needs_upgrade(error):
                raise
            self._host.warn(f"Warning: the replica lacks the source's released names: {error}")
            return False
        self._released_version = max(source.released_version, released.version)
        self._host.info("Copied the released names")
        return True

    async def verify(self) -> None:
        for _ in range(VERIFY_TRIES):
            if await self._try_verify():
                return
            await asyncio.sleep(RETRY_DELAY_S / 4)
        raise TransientError("cannot compare hashes: the source compacts too often")

    async def _try_verify(self) -> bool:
        """Catches up and compares hashes. Returns False if they were not comparable, and raises if they differ."""
        await self.catch_up()
        claim = self._claim
        match = await compare_hashes(self._source, claim.target, claim.revision, claim.compact_revision, self._host)
        if match is not None:
            self._record_verification(match)
        return match is not None

    def _record_verification(self, match: Progress) -> None:
        self._intact_revision = max(self._intact_revision, match.verified_revision)
        self._verified_at = self._now()
        progress = self._claim.progress
        progress.verified_compact_revision = progress.verified_hash = 0  # MergeFrom does not copy zeros.
        progress.MergeFrom(match)
        self._host.info(f"Verified revision {match.verified_revision}: HashKV {match.verified_hash}")


def _needs_upgrade(error: ReplicationError) -> bool:
    """Returns whether a change of the cluster has failed because one of its members is too old."""
    return error.status is not None and error.status.code in (Code.UNIMPLEMENTED, Code.FAILED_PRECONDITION)


async def follow_claimed(
    source: Source,
    claim: Claim,
    pair: CheckedPair,
    host: Host,
    spool: WatchSpool | None,
    standby: StandbyPolicy | None = None,
) -> None:
    """Keeps a claimed replica current over one watch, as both kinds of `replica follow` do.

    If the replica has just been seeded, `spool` has the events since its snapshot. The function raises the session's
    error. It returns only if a standby's policy ends the session.
    """
    pipeline = Pipeline(spool or source, claim.revision, None if standby is None else standby.backlog)
    session = ReplicationSession(source, claim, pipeline, pair, host, standby)
    ends = [] if standby is None else [standby.maintain(claim)]
    await session.run(run_with_background(*ends, session.maintain(), pipeline.read()))
