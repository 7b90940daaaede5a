"""The source of `kvorumctl replica`: its connection, and the check of what would stay behind there."""

from __future__ import annotations

from kvorum.ctl.context import OperatorContext, validate_name
from kvorum.ctl.stderr import log
from kvorum.tools.replication.leftovers import LeftoverChecker
from kvorum.tools.source.catalog import CatalogClient
from kvorum.tools.source.interfaces import Connection


async def connect_source(context: OperatorContext) -> Connection:
    cluster = context.other_cluster("source", "source")
    if "source-keyspace" not in context.flags.changed:
        return cluster
    description = await CatalogClient(cluster, context.host).find(validate_name(context.flags["source-keyspace"]))
    return cluster.in_keyspace(description.entry.id)


def leftover_checker(context: OperatorContext, source: Connection, *, consent: bool) -> LeftoverChecker:
    return LeftoverChecker(CatalogClient(source, context.host), context.keyspaces, log, consent=consent)
