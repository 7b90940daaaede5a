"""`kvorumctl keyspace move --all`: moves every named keyspace that the cluster serves."""

from __future__ import annotations

from functools import partial

from kvorum.ctl.admin.command_line import command_line
from kvorum.ctl.admin.imports import concurrent_importers
from kvorum.ctl.admin.proxies import move_check
from kvorum.ctl.admin.results import report_results
from kvorum.ctl.context import OperatorContext
from kvorum.ctl.stderr import log
from kvorum.pb.operator_pb2 import CatalogEntry
from kvorum.tools.replication.move import Move
from kvorum.tools.replication.standby import switch
from kvorum.tools.source.catalog import CatalogClient
from kvorum.tools.source.interfaces import Host
from kvorum.tools.source.operator_client import OperatorClient

UNLISTED_TARGET = (
    "Warning: at a proxy that does not list the target cluster, a client that selects a moved keyspace only by "
    "its authority reaches the default keyspace."
)


async def move_all(context: OperatorContext) -> None:
    source = context.keyspaces
    target = CatalogClient(context.other_cluster("to", "target"), context.host)
    importer = concurrent_importers(context, target)
    timeout_s = context.freeze_timeout_s
    abort_command = command_line(context, "keyspace", "move", "--all", "--abort")
    check = None if context.flags["ignore-proxies"] else move_check(source.connection, target.connection)

    def mover(name: str, host: Host) -> Move:
        run = Move(source, importer(name)._replace(host=host), timeout_s, abort_command)
        run.check_proxies = check
        return run

    reporting = partial(
        report_results, context, f"Run the command again, or undo unfinished moves with: {abort_command}"
    )
    if context.flags["abort"]:
        async with reporting("No move is in progress") as results:
            await switch.abort_moves(source, target, mover, results)
        return
    async with reporting("The cluster serves no named keyspace") as results:
        log.warn(UNLISTED_TARGET)
        await switch.move_all(source, target, mover, results, keep_source=context.flags["keep-source"])
    default = await OperatorClient(source.connection).describe()
    if default.entry.state == CatalogEntry.ACTIVE and default.keys:
        log.info(f"The default keyspace stays, with {default.keys} keys. `replica cutover` moves it to a replica")
