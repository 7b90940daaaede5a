"""`kvorumctl keyspace released`: lists, adds and lifts the common names that proxies deny outside a keyspace."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.escapes import escape
from kvorum.base.protocol.released_names import FULL_LIST, MAX_RELEASED, ReleasedList
from kvorum.base.quoting import quoted
from kvorum.base.tenancy.tenant_settings import common_names_error
from kvorum.ctl.context import OperatorContext, operator_command
from kvorum.pb.operator_pb2 import ReleasedName
from kvorum.tools.source.operator_client import OperatorClient

_COLUMNS: Final = ("name", "released by", "claimed by")


def _cluster(context: OperatorContext) -> OperatorClient:
    return OperatorClient(context.keyspaces.connection)


def _name_argument(context: OperatorContext) -> str:
    name = context.flags.arguments[0]
    if error := common_names_error([name]):
        raise CommandFailed(error, EXIT_BAD_ARGUMENTS)
    return name


def _warn_if_full(context: OperatorContext, released: ReleasedList) -> None:
    if len(released.entries) >= MAX_RELEASED:
        context.host.warn(f"Warning: {FULL_LIST}. Lift the names whose certificates have expired.")


@operator_command
async def list_(context: OperatorContext) -> None:
    entries = [copy.entry for copy in (await context.keyspaces.catalog()).keyspaces]
    owners = {name: entry.name for entry in entries for name in entry.settings.common_names}
    released = await _cluster(context).released_names()
    _warn_if_full(context, released)
    fields = [
        {"name": name, "released_by": entry.keyspace, "claimed_by": owners.get(name, "")}
        for name, entry in released.entries.items()
    ]
    rows = [[escape(text.encode()) for text in item.values()] for item in fields]
    lines = "".join(", ".join(row) + "\n" for row in rows)
    context.session.show(None, lambda: lines, table=(_COLUMNS, rows), json={"released_names": fields})


@operator_command
async def add(context: OperatorContext) -> None:
    name = _name_argument(context)
    cluster = _cluster(context)
    await cluster.edit_released_names(add=[ReleasedName(name=name)])
    _warn_if_full(context, await cluster.released_names())
    context.show(f"Proxies deny the name {quoted(name)} unless a tenant has it\n", {"name": name})


@operator_command
async def lift(context: OperatorContext) -> None:
    name = _name_argument(context)
    cluster = _cluster(context)
    if name not in (await cluster.released_names()).entries:
        hint = "Each cluster has its own list, which `kvorumctl keyspace released list` shows."
        raise CommandFailed(f"this cluster has not released the name {quoted(name)}", hint=hint)
    await cluster.edit_released_names(lift=[name])
    context.show(f"Lifted the released name {quoted(name)}\n", {"name": name})


async def report_released(context: OperatorContext, names: Collection[str]) -> None:
    """Reports what has become of the common names that a keyspace has just lost."""
    for name in await warn_unless_released(context, names):
        context.host.info(
            f"Proxies deny the common name {quoted(name)} until a keyspace claims it, or "
            "`kvorumctl keyspace released lift` lets it into the default keyspace."
        )


async def warn_unless_released(context: OperatorContext, names: Collection[str]) -> list[str]:
    """Warns of the lost names that the cluster has not recorded, and returns the others."""
    if not names:
        return []
    released = await _cluster(context).released_names()
    _warn_if_full(context, released)
    for name in names:
        if name not in released.entries:
            context.host.warn(
                f"Warning: the common name {quoted(name)} may reach the default keyspace, because a member before "
                "release 0.37.0 cannot record it. Deny it with `kvorumctl certificate revoke --name`, or after the "
                "upgrade with `kvorumctl keyspace released add`."
            )
    return [name for name in names if name in released.entries]
