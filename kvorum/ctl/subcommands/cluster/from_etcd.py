"""`kvorumctl cluster init --from-etcd`: creates the cluster from the most recent of the members' copies of etcd.

The members choose that copy and send it to each other (`node/join/from_etcd.py`), so this command only drives them.
"""

import asyncio
from contextlib import suppress
from typing import Final

from kvorum import AsyncClient, EtcdError
from kvorum.base.cli.commands import CommandFailed
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.cli.tables import format_size
from kvorum.client.operator_api import DESCRIBE, RESTORE
from kvorum.ctl.context import OperatorContext, operator_command
from kvorum.ctl.session import create_client
from kvorum.ctl.stderr import log
from kvorum.ctl.subcommands.cluster.restore import POLL_S, ClusterRuns, WaitingMembers, wait_for_members
from kvorum.errors import MEMBERS_MUST_RESPOND, Code
from kvorum.pb.join_pb2 import RestorePlan, RestoreRequest
from kvorum.pb.operator_pb2 import DescribeRequest, RestoreRecord
from kvorum.pb.rpc_pb2 import AlarmType
from kvorum.tools.source.interfaces import ReplicationError
from kvorum.tools.source.operator_client import OperatorClient

SOURCE_ID: Final = b"etcd"
INSTALL_FIRST: Final = "Run `kvorum install member --from-etcd` on each of etcd's machines first."
ONLY_UNCHECKED: Final = "The cluster has been created. To check it, repeat this command as a user with the root role."


@operator_command
async def init_from_etcd(context: OperatorContext) -> None:
    wait_s = context.flags["wait"] / 1e9
    client = create_client(AsyncClient, {**context.session.client_kwargs, "user": None, "password": None})
    waiting = WaitingMembers(await context.stack.enter_async_context(client), wait_s)
    plan = RestorePlan(record=RestoreRecord(source_id=SOURCE_ID, unix_ms=context.host.now_ms()))
    request = RestoreRequest(plan=plan, from_etcd=True)
    with suppress(ClusterRuns):  # `wait_for_members` checks whether it has come from etcd
        await _convert(waiting, request)
    if not request.cluster_id:
        await _reject_etcd(client)
    try:
        members = await wait_for_members(context, SOURCE_ID, wait_s)
    except ReplicationError as error:
        raise CommandFailed(str(error), hint=ONLY_UNCHECKED if request.cluster_id else "") from None
    cluster = await OperatorClient(context.keyspaces.connection).peek()
    for alarm in cluster.alarms:
        log.warn(f"Warning: the cluster has a {AlarmType.Name(alarm.alarm)} alarm. See `kvorumctl cluster status`.")
    names = sorted(member.name for member in members)
    cluster_id = f"{cluster.header.cluster_id:x}"
    revision = cluster.header.revision
    text = f"Cluster {cluster_id} of {', '.join(names)} has replaced etcd, and is at revision {revision}\n"
    is_new = bool(request.cluster_id)
    context.show(text, {"cluster_id": cluster_id, "members": names, "created": is_new, "revision": revision})


async def _reject_etcd(client: AsyncClient) -> None:
    """Raises CommandFailed if the endpoint is still etcd. `wait_for_members` reports any other error."""
    try:
        await client.call(DESCRIBE, DescribeRequest(immediate=True))
    except EtcdError as error:
        if error.code == Code.UNIMPLEMENTED:
            raise CommandFailed("etcd still runs at this endpoint", hint=INSTALL_FIRST) from None


async def _convert(waiting: WaitingMembers, request: RestoreRequest) -> None:
    """Repeats the request until the commit, and sets its cluster ID. Raises ClusterRuns and CommandFailed."""
    try:
        state = await waiting.call(RESTORE, request)
    except CommandFailed as error:
        if MEMBERS_MUST_RESPOND in error.text:
            error.hint = f"{INSTALL_FIRST} To return to etcd, add --abort there."
        raise
    request.cluster_id = state.cluster_id
    size_bytes = state.etcd.size_bytes
    log.info(
        f"Converting {format_size(size_bytes)} from {state.source_name}, whose log is the most recent: "
        f"term {state.etcd.last_term}, index {state.etcd.last_index}"
    )
    with ProgressBar("converting", 2 * size_bytes) as progress:
        done_bytes = 0
        while not state.is_committed:
            if state.received_bytes == size_bytes:
                await asyncio.sleep(POLL_S)
            state = await waiting.call(RESTORE, request)
            progress.advance(state.received_bytes + state.restored_bytes - done_bytes)
            done_bytes = state.received_bytes + state.restored_bytes
