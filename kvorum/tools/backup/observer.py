"""Records the state of a keyspace that its watch events do not show: compactions, settings, users and leases.

Each finding is an *observation* with a revision and a time. It is stored with the events of the keyspace's *timeline*
(its run of consecutive revisions in the backup), and an export applies those up to its target. Compactions and settings
come from polls. kvorum's users are read when their version changes; for etcd's, the observer requests a new *base*
(snapshot). Leases are looked up when an event first names them, and listed periodically.

The observer changes nothing at the source, and rejects and deletes nothing. A revoked lease is one more observation.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Final, NoReturn

from kvorum.pb.backup_pb2 import Observation, Timeline
from kvorum.pb.operator_pb2 import ClusterSettings, Description, Users
from kvorum.tools.backup.writer import Writer
from kvorum.tools.source.etcd import ETCD_USERS_POLL_S, Source
from kvorum.tools.source.interfaces import Host
from kvorum.tools.source.operator_client import OperatorClient, auth_version
from kvorum.tools.tasks import run_with_background

USERS_PAUSE_S: Final = 1.0
LIST_LEASES_S: Final = 10.0
LISTED_LEASES_PER_S: Final = 200
"""A list costs the member time in proportion to its length, so long ones are requested less often."""
RELEASED_NAMES_PER_S: Final = 2000
"""Each change records the whole list, so a long one is recorded less often."""


class Observer:
    """Records the observations of one timeline. It outlives a watch, so a new watch does not repeat them.

    Its fields hold what this process has recorded, and it adds an observation only when the source differs from them.
    The first list of leases is recorded whole, and later ones as differences.
    """

    def __init__(self, timeline: Timeline, writer: Writer, host: Host) -> None:
        self._timeline = timeline
        self._writer = writer
        self._host = host
        self._latest = Description()
        self._recorded: tuple[int, int, int] | None = None
        self._entry_version: tuple[int, int] | None = None
        self._cluster_settings = ClusterSettings()
        self._member_settings: dict[str, str] = {}
        self._users_changed = asyncio.Event()
        self._released_version = 0
        self._released_changed = asyncio.Event()
        self.needs_base = False
        """Whether etcd's users have changed since the last base. Only a snapshot has their password hashes."""
        self._ttls: dict[int, int] = {}
        """The TTLs of the leases recorded so far, by ID. A lease that was gone before its lookup has 0."""
        self._unlisted: set[int] = set()
        """The leases that bases have recorded since the last list. The next list shows whether they were revoked."""
        self._has_listed = False

    def _add(self, revision: int, ms: int = 0) -> Observation:
        return self._writer.section(self._timeline).observations.add(
            revision=revision, ms=ms or self._host.now_ms() + 1
        )

    def _has_other_users(self, users: Users) -> bool:
        head = self._timeline.head
        return auth_version(users) > (head.auth_revision, head.auth_enabled)

    def _record_users_version(self, users: Users) -> None:
        if self._has_other_users(users):
            self._timeline.head.auth_revision, self._timeline.head.auth_enabled = auth_version(users)

    def on_poll(self, description: Description, ms: int) -> None:
        """Records a new compact revision, term, catalog entry or settings, and notes a change of users."""
        if description is self._latest:
            return
        self._latest = description
        entry = description.entry
        header = description.header
        if (state := (description.compact_revision, header.raft_term, entry.id)) != self._recorded:
            self._recorded = state
            observation = self._add(header.revision, ms)
            observation.compact_revision = description.compact_revision
            observation.raft_term = header.raft_term
        if (version := (entry.id, entry.version)) != self._entry_version:
            self._entry_version = version
            self._add(header.revision, ms).entry.CopyFrom(entry)
        if description.cluster_settings != self._cluster_settings:
            self._cluster_settings = description.cluster_settings
            self._add(header.revision, ms).cluster_settings.CopyFrom(description.cluster_settings)
        if (member_settings := dict(description.member_settings)) != self._member_settings:
            self._member_settings = member_settings
            self._add(header.revision, ms).member_settings.update(member_settings)
        if description.HasField("users") and self._has_other_users(description.users):
            self._users_changed.set()
        if description.released_version > self._released_version:
            self._released_changed.set()

    def on_base(self, state: Observation) -> None:
        """Notes the users and leases that a new base has stored."""
        self._record_users_version(state.users)
        self._unlisted.update(lease.ID for lease in state.granted)
        self.needs_base = False

    async def run(self, source: Source) -> NoReturn:
        await run_with_background(
            self._follow_users(source), self._follow_leases(source), self._follow_released(source)
        )

    async def _follow_users(self, source: Source) -> NoReturn:
        while not source.describes_users:
            self.needs_base = self._has_other_users(await source.auth_status())
            await asyncio.sleep(ETCD_USERS_POLL_S)
        while True:
            await self._users_changed.wait()
            described = await source.describe(users=True)
            self._add(described.header.revision).users.CopyFrom(described.users)
            self._record_users_version(described.users)
            if not self._has_other_users(self._latest.users):
                self._users_changed.clear()
            await asyncio.sleep(USERS_PAUSE_S)

    async def _follow_released(self, source: Source) -> NoReturn:
        """Records the cluster's released names after each change. Only its default keyspace reports one."""
        while True:
            await self._released_changed.wait()
            assert isinstance(source, OperatorClient), "etcd has no released names"
            released = await source.released_names()
            self._add(self._latest.header.revision).released.CopyFrom(released.to_proto())
            self._released_version = released.version
            if self._latest.released_version <= released.version:
                self._released_changed.clear()
            await asyncio.sleep(max(USERS_PAUSE_S, len(released.entries) / RELEASED_NAMES_PER_S))

    async def look_up_leases(self, source: Source, ids: set[int], revision: int) -> None:
        """Records the TTLs of the leases that are new. An event names a lease, but not its TTL."""
        if unknown := {lease_id for lease_id in ids if lease_id not in self._ttls}:
            ttls = await source.lease_ttls(unknown)
            self._record_granted(self._add(revision), {lease_id: ttls.get(lease_id, 0) for lease_id in unknown})

    async def _follow_leases(self, source: Source) -> NoReturn:
        listed_after = None
        while True:
            latest = self._latest
            # Only a named keyspace's description counts its requests.
            if not latest.entry.name or self._unlisted or listed_after != (latest.writes, latest.lease_count):
                listed_after = latest.writes, latest.lease_count
                await self._list_leases(source)
            await asyncio.sleep(max(LIST_LEASES_S, len(self._ttls) / LISTED_LEASES_PER_S))

    async def _list_leases(self, source: Source) -> None:
        """Lists the source's leases, and records those that were granted or revoked since the last list."""
        earlier = self._ttls.keys() | self._unlisted  # one that is looked up meanwhile may be newer than the list
        ttls, revision = await source.list_leases(self._ttls)
        revoked = earlier - ttls.keys()
        self._unlisted -= earlier
        self._forget(revoked)
        if not self._has_listed:  # an earlier process may have recorded any lease
            self._has_listed = True
            observation = self._add(revision)
            observation.all_leases = True
            self._record_granted(observation, self._ttls | ttls)
        elif (granted := dict(ttls.items() - self._ttls.items())) or revoked:
            observation = self._add(revision)
            observation.revoked.extend(revoked)
            self._record_granted(observation, granted)

    def _forget(self, ids: Iterable[int]) -> None:
        for lease_id in ids:
            self._ttls.pop(lease_id, None)

    def _record_granted(self, observation: Observation, ttls: Mapping[int, int]) -> None:
        self._ttls.update(ttls)
        for lease_id, ttl_s in ttls.items():
            if ttl_s > 0:
                observation.granted.add(ID=lease_id, TTL=ttl_s)
