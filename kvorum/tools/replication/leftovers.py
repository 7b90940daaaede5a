"""Finds the data that a cutover would leave at its source, and rejects the cutover unless the operator accepts that.

A *cutover* replaces one keyspace of a source cluster with its *replica*, a copy in the target cluster. Replication
carries that keyspace's keys, leases and users. A *leftover* is something else that the source has: v2 keys and users,
other named keyspaces, or settings that differ at the target. Every leftover is logged once.

The cutover needs --leave-behind if the source has v2 keys or cannot list them, if it serves a named keyspace that has
no usable replica, or if a revoked certificate would be valid again. This module only reads; it deletes nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterable
from typing import Final, NamedTuple

from kvorum.client.copies import SERVING
from kvorum.pb.operator_pb2 import CatalogEntry, Description, Settings
from kvorum.tools.log import Log
from kvorum.tools.source.catalog import CatalogClient
from kvorum.tools.source.etcd import Source
from kvorum.tools.source.interfaces import ReplicationError, WrongRole

LISTED_NAMES: Final = 20

_COPY_V2: Final = "Stop their clients, and copy them with `kvorumctl migrate --into=v2`"


class Leftover(NamedTuple):
    """A description of something that the replica lacks. With `needs_consent`, the cutover requires --leave-behind."""

    text: str
    needs_consent: bool = False


def format_names(entries: Iterable[CatalogEntry]) -> str:
    return list_names(sorted({entry.name for entry in entries}))


def list_names(names: list[str]) -> str:
    more = f" and {len(names) - LISTED_NAMES} more" if len(names) > LISTED_NAMES else ""
    return ", ".join(names[:LISTED_NAMES]) + more


async def named_entries(cluster: CatalogClient) -> list[CatalogEntry]:
    """Returns the catalog entries of all named keyspaces. A server without a catalog has none."""
    try:
        return [item.entry for item in (await cluster.catalog()).keyspaces]
    except WrongRole:
        return []


def stranded_keyspaces(source_entries: list[CatalogEntry], target_entries: list[CatalogEntry]) -> list[Leftover]:
    """Returns up to three leftovers that list the source's named keyspaces by what the target has of them.

    Copies of one keyspace share a lineage. A replica is usable if it has not failed, and has at least the source's
    epoch, which rises with each promotion.
    """
    epochs: dict[int, int] = {}
    for entry in target_entries:
        if entry.state == CatalogEntry.REPLICA and not entry.progress.error:
            epochs[entry.lineage] = max(entry.epoch, epochs.get(entry.lineage, 0))
    serving = [entry for entry in source_entries if entry.state in SERVING]
    known = {entry.lineage for entry in serving + target_entries}
    groups = (
        (
            [entry for entry in serving if epochs.get(entry.lineage, -1) < entry.epoch],
            "Keyspaces without a replica at the target: {}. Move each with `keyspace move`",
            True,
        ),
        (
            [entry for entry in serving if epochs.get(entry.lineage, -1) >= entry.epoch],
            "Keyspaces with a replica at the target: {}. The source serves each until its own cutover",
            False,
        ),
        (
            [entry for entry in source_entries if entry.lineage not in known],
            "Retired or replica keyspaces that the target lacks: {}",
            False,
        ),
    )
    return [
        Leftover(text.format(format_names(entries)), needs_consent)
        for entries, text, needs_consent in groups
        if entries
    ]


def _settings_leftovers(source: Settings, replica: Settings) -> list[Leftover]:
    leftovers = []
    if source != replica:
        text = "The quota, auto-compaction, identities or limits, which differ at the target: see `keyspace status`"
        leftovers.append(Leftover(text))
    known = {revoked.digest for revoked in replica.revoked_certificates}
    if names := [name for name in source.revoked_names if name not in replica.revoked_names]:
        text = f"The revocation of names that would be valid again: {list_names(names)}. See `certificate revoke`"
        leftovers.append(Leftover(text, needs_consent=True))
    if serials := [revoked.serial_number for revoked in source.revoked_certificates if revoked.digest not in known]:
        text = f"The revocation of certificates that would be valid again: {list_names(serials)}. See `keyspace update`"
        leftovers.append(Leftover(text, needs_consent=True))
    return leftovers


class LeftoverChecker:
    """Finds and logs leftovers. `consent` is --leave-behind, and `reported` holds the texts logged so far."""

    def __init__(self, source: CatalogClient, target: CatalogClient, log: Log, *, consent: bool) -> None:
        self._source = source
        self._target = target
        self._log = log
        self._consent = consent
        self.reported: list[str] = []

    async def find(self, source: Source, source_state: Description, replica: Description) -> list[Leftover]:
        """Returns the leftovers of a cutover: differing settings for a named keyspace, other data for the default
        one."""
        if source_state.entry.name:
            return _settings_leftovers(source_state.entry.settings, replica.entry.settings)
        leftovers = await self.v2_leftovers(source)
        source_entries = await named_entries(self._source) if source.has_catalog else []
        # If the source has the replica, both sides are one cluster.
        if source_entries and all(entry.id != replica.entry.id for entry in source_entries):
            leftovers += stranded_keyspaces(source_entries, await named_entries(self._target))
        return leftovers

    async def v2_leftovers(self, source: Source) -> list[Leftover]:
        if not source.describes_v2:
            return await self._v2_leftovers_from_listing() if await source.may_have_v2() else []
        summary = (await source.describe(v2=True)).v2
        leftovers = []
        if summary.nodes:
            count = f"{'At least ' if summary.more else ''}{summary.nodes} v2 keys and directories"
            leftovers.append(Leftover(f"{count}, which the source stops serving. {_COPY_V2}", needs_consent=True))
        if summary.accounts or summary.auth_enabled:
            leftovers.append(Leftover("v2 users and roles. Set them up at the target"))
        return leftovers

    async def _v2_leftovers_from_listing(self) -> list[Leftover]:
        """Returns the v2 leftovers of a source that cannot summarize them, by listing the root of its v2 tree."""
        try:
            count = await self._source.connection.count_v2_nodes()
        except ReplicationError as error:
            return [Leftover(f"Any v2 keys, which cannot be listed: {error}", needs_consent=True)]
        if count is None:
            return []
        if not count:
            return [Leftover("Any hidden v2 keys (_name), v2 users and roles. The v2 API lists no keys")]
        return [Leftover(f"v2 keys under {count} top-level names, and any v2 users. {_COPY_V2}", needs_consent=True)]

    def report(self, leftovers: list[Leftover]) -> None:
        """Logs the leftovers that it has not logged before."""
        if new := [item.text for item in leftovers if item.text not in self.reported]:
            self._log.info("\n- ".join(["Not replicated, so this stays at the source:", *new]))
            self.reported += new

    async def report_if_possible(self, search: Awaitable[list[Leftover]]) -> None:
        """Logs the leftovers that `search` finds, or why it has failed, which must not stop a follower.

        A follower reports them early, because its replica may be promoted by force once the source is lost.
        """
        try:
            self.report(await search)
        except ReplicationError as error:
            self._log.warn(f"Cannot check for data that is not replicated: {error}")

    async def check(self, source: Source, source_state: Description, replica: Description) -> None:
        """Reports what stays behind, and raises unless the cutover may leave it."""
        self.require_consent(await self.find(source, source_state, replica))

    async def recheck(self, source: Source, final: Description) -> None:
        """Checks the v2 keys again after the source's freeze, because clients may have written some since `check`."""
        if not final.entry.name and not self._consent:
            self.require_consent(await self.v2_leftovers(source))

    def require_consent(self, leftovers: list[Leftover]) -> None:
        self.report(leftovers)
        if not self._consent and any(item.needs_consent for item in leftovers):
            raise ReplicationError("the cutover would leave this data behind: pass --leave-behind to accept that")
