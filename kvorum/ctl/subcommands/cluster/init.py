"""`kvorumctl cluster init`: has a waiting member create the cluster, and waits until that serves."""

import sys
from functools import partial
from typing import Final

from kvorum import EtcdError
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.client.interfaces import Deadline
from kvorum.client.operator_api import INIT
from kvorum.client.retry_loop import WAITING_MEMBER, with_blocking_retries
from kvorum.ctl.session import Session, to_command_error
from kvorum.ctl.settings import reject_keyspace
from kvorum.ctl.subcommands.cluster.flags import RESTORE_FLAGS
from kvorum.ctl.tls_hints import tls_hint
from kvorum.errors import Code
from kvorum.pb.join_pb2 import InitRequest, InitResponse
from kvorum.pb.rpc_pb2 import MemberListRequest

MIN_TIMEOUT_S: Final = 15.0
"""The member makes three rounds of calls, and each waits for an unresponsive peer for some seconds."""


def init(invocation: Invocation) -> None:
    """Creates a cluster of the waiting members: an empty one, or one with the data of a backup or of etcd."""
    invocation.require_arguments(0, "cluster init takes no arguments")
    reject_keyspace(invocation.flags)
    if "from" in invocation.flags.changed:
        if invocation.flags["from-etcd"]:
            raise CommandFailed("--from-etcd cannot be combined with --from", EXIT_BAD_ARGUMENTS)
        from kvorum.ctl.subcommands.cluster.restore import restore  # a large import

        restore(invocation)
        return
    if given := [flag.name for flag in RESTORE_FLAGS if flag.name in invocation.flags.changed]:
        raise CommandFailed(f"--{given[0]} requires --from", EXIT_BAD_ARGUMENTS)
    if invocation.flags["from-etcd"]:
        from kvorum.ctl.subcommands.cluster.from_etcd import init_from_etcd  # a large import

        init_from_etcd(invocation)
    else:
        _init_empty(invocation)


def _init_empty(invocation: Invocation) -> None:
    """Creates an empty cluster, unless one exists.

    Only a waiting member has the method, so UNIMPLEMENTED means that the endpoint serves a cluster.
    """
    session = Session(invocation)
    client = session.unauthenticated_client  # no user exists yet
    call = partial(client.call, INIT, InitRequest(), timeout=MIN_TIMEOUT_S)
    deadline = Deadline(invocation.flags["wait"] / 1e9)
    created: InitResponse | None = None
    reported = ""

    def report(error: Exception) -> None:
        nonlocal reported
        if created is None and isinstance(error, EtcdError) and error.message != reported:
            reported = error.message
            sys.stderr.write(f"Retrying: {reported}\n{tls_hint(reported)}".rstrip() + "\n")

    try:
        while True:
            created = with_blocking_retries(
                call, WAITING_MEMBER, is_expired=lambda: deadline.is_expired, on_retry=report
            )
    except EtcdError as error:
        if error.code != Code.UNIMPLEMENTED:
            raise _failure(error) from None
    _show(session, created)


def _failure(error: EtcdError) -> CommandFailed:
    if not WAITING_MEMBER.is_temporary(error):
        return CommandFailed(error.message)
    failure = to_command_error(error)
    hint = "" if error.maybe_applied else failure.hint  # it need not be checked before a retry
    failure.hint = f"{hint} It is safe to repeat this command.".lstrip()
    return failure


def _show(session: Session, created: InitResponse | None) -> None:
    if created is not None:
        cluster_id = created.cluster_id
        names = sorted(member.name for member in created.members)
        text = f"Created cluster {cluster_id:x} of {', '.join(names)}\n"
    else:
        listed = session.call(MemberListRequest())
        cluster_id = listed.header.cluster_id
        names = sorted(member.name for member in listed.members)
        text = f"Cluster {cluster_id:x} of {', '.join(names)} exists already\n"
    fields = {"cluster_id": f"{cluster_id:x}", "members": names, "created": created is not None}
    session.show(None, lambda: text, json=fields)
