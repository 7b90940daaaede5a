"""Finds the data that a cutover leaves at its source: v2 keys, named keyspaces and changed settings."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from kvorum.pb.operator_pb2 import CatalogEntry, Description
from kvorum.replication.catalog import SERVING, Keyspaces
from kvorum.replication.etcd import Etcd, Source
from kvorum.replication.interfaces import ReplicationError, Unsuitable
from kvorum.replication.keyspace import Keyspace

LISTED_NAMES: Final = 20

_COPY_V2: Final = "Stop their clients, and copy them with `kvorumctl migrate --into=v2`"


class Leftover(NamedTuple):
    """Something that the replica lacks. With `needs_consent`, the cutover requires --leave-behind."""

    text: str
    needs_consent: bool = False
    problem: str = ""
    """Rules out a cutover even with consent."""


def listed(entries: Iterable[CatalogEntry]) -> str:
    """The first names of these keyspaces."""
    names = sorted({entry.name for entry in entries})
    more = f" and {len(names) - LISTED_NAMES} more" if len(names) > LISTED_NAMES else ""
    return ", ".join(names[:LISTED_NAMES]) + more


async def named_entries(cluster: Keyspaces) -> list[CatalogEntry]:
    """All copies of named keyspaces; none in a release without them."""
    try:
        return [one.entry for one in (await cluster.catalog()).keyspaces]
    except Unsuitable:
        return []


def stranded_keyspaces(here: list[CatalogEntry], there: list[CatalogEntry]) -> list[Leftover]:
    """Sorts the source's keyspaces by whether the target has a replica that can follow them."""
    epochs: dict[int, int] = {}
    for entry in there:
        if entry.state == CatalogEntry.REPLICA and not entry.progress.error:
            epochs[entry.lineage] = max(entry.epoch, epochs.get(entry.lineage, 0))
    serving = [entry for entry in here if entry.state in SERVING]
    known = {entry.lineage for entry in serving + there}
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
            [entry for entry in here if entry.lineage not in known],
            "Retired or replica keyspaces that the target lacks: {}",
            False,
        ),
    )
    return [Leftover(text.format(listed(entries)), needs_consent) for entries, text, needs_consent in groups if entries]


class Leftovers:
    """Compares the clusters of one command."""

    def __init__(self, source: Keyspaces, target: Keyspaces, log: Callable[[str], None], *, consent: bool) -> None:
        self._source = source
        self._target = target
        self._log = log
        self._consent = consent
        self.reported: list[str] = []
        """All that was logged."""

    async def find(self, source: Source, origin: Description, replica: Description) -> list[Leftover]:
        """Everything that stays behind."""
        if origin.entry.name:
            if origin.entry.settings == replica.entry.settings:
                return []
            return [Leftover("The quota or auto-compaction, which differ at the target: see `keyspace status`")]
        found = await self._v2(source)
        here = await named_entries(self._source) if isinstance(source, Keyspace) else []
        if here and all(entry.id != replica.entry.id for entry in here):  # otherwise both sides are one cluster
            found += stranded_keyspaces(here, await named_entries(self._target))
        return found

    async def _v2(self, source: Source) -> list[Leftover]:
        if isinstance(source, Etcd):
            return await self._listed_v2("") if await source.may_have_v2() else []
        described = await source.describe(v2=True)
        summary = described.v2
        problem = "" if summary.all_members_stop else "the source's release would go on serving v2 keys: upgrade it"
        if not described.HasField("v2"):
            return await self._listed_v2(problem)
        found = []
        if summary.nodes:
            count = f"{'At least ' * summary.more}{summary.nodes} v2 keys and directories"
            found.append(Leftover(f"{count}, which the source stops serving. {_COPY_V2}", True, problem))
        if summary.accounts or summary.auth_enabled:
            found.append(Leftover("v2 users and roles. Set them up at the target"))
        return found

    async def _listed_v2(self, problem: str) -> list[Leftover]:
        try:
            count = await self._source.connection.v2_nodes()
        except ReplicationError as error:
            return [Leftover(f"Any v2 keys, which cannot be listed: {error}", True, problem)]
        if count is None:
            return []
        if not count:
            return [Leftover("Any hidden v2 keys (_name), v2 users and roles. The v2 API lists no keys")]
        return [Leftover(f"v2 keys under {count} top-level names, and any v2 users. {_COPY_V2}", True, problem)]

    def report(self, found: list[Leftover]) -> None:
        """Logs what was not logged before."""
        if new := [one.text for one in found if one.text not in self.reported]:
            self._log("\n- ".join(["Not replicated, so this stays at the source:", *new]))
            self.reported += new

    async def check(self, source: Source, origin: Description, replica: Description) -> None:
        """Reports what stays behind, and raises unless the cutover may leave it."""
        self._require_consent(await self.find(source, origin, replica))

    async def recheck(self, source: Source, final: Description) -> None:
        """The same for the v2 keys of the frozen source, which clients may have written since."""
        if not final.entry.name:
            self._require_consent([one for one in await self._v2(source) if one.problem or not self._consent])

    def _require_consent(self, found: list[Leftover]) -> None:
        self.report(found)
        if problem := next((one.problem for one in found if one.problem), ""):
            raise ReplicationError(problem)
        if not self._consent and any(one.needs_consent for one in found):
            raise ReplicationError("the cutover would leave this data behind: pass --leave-behind to accept that")
