"""The load of named keyspaces, summed over all members, for the console and `kvorumctl keyspace list`.

Every member executes each write, but only the member that a client is connected to serves its reads. One member's
counters therefore miss most readers. Counters restart with their member, so each is compared only with its own.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from kvorum.pb.operator_pb2 import Catalog


class Counters(NamedTuple):
    """One keyspace's counters at one member."""

    busy_seconds: float
    reads: int
    writes: int


type Sample = dict[int, dict[str, Counters]]
"""By keyspace ID, and then by member."""


def sample_of(catalogs: Mapping[str, Catalog]) -> Sample:
    """Returns the counters in the catalogs of these members."""
    sample: Sample = {}
    for member, catalog in catalogs.items():
        for keyspace in catalog.keyspaces:
            counters = Counters(keyspace.busy_seconds, keyspace.reads, keyspace.writes)
            sample.setdefault(keyspace.entry.id, {})[member] = counters
    return sample


def busy_seconds_between(before: Mapping[str, Counters], after: Mapping[str, Counters]) -> float:
    """Returns the time that all members have spent on a keyspace between two samples."""
    return sum(max(0.0, after[member].busy_seconds - before[member].busy_seconds) for member in before.keys() & after)


def add_load(page: dict[str, Any], results: Mapping[str, Catalog | str]) -> None:
    """Adds each member's counters to the rows of a console page. A string is the error of a member without any."""
    sample = sample_of({member: result for member, result in results.items() if isinstance(result, Catalog)})
    for row in page["keyspaces"]:
        by_member = sample.get(int(row["id"], 16), {})
        row["load"] = {member: counters._asdict() for member, counters in by_member.items()}
    page["missing"] = {member: result for member, result in results.items() if isinstance(result, str)}
