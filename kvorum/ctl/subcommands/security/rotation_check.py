"""Checks that a cluster has finished the current stage of its secret, before `secret rotate` starts the next."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import Final

from kvorum.base.cli.commands import CommandFailed, Invocation
from kvorum.base.escapes import escape
from kvorum.base.protocol.rotation import progress, rotation_stage
from kvorum.ctl.admin.clients import query_clients
from kvorum.ctl.admin.survey import Survey, survey
from kvorum.ctl.session import Session
from kvorum.pb.clients_pb2 import ClientQuery, ServerProcess
from kvorum.server.clients.merge import MAX_LIMIT, reporting_workers
from kvorum.server.status.certificates import label_of

MAX_NAMED: Final = 20

_OVERRIDE: Final = "--force skips these checks, as after a leak; whatever is left behind may be locked out."


def check_finished(invocation: Invocation, ca_ids: Sequence[str]) -> None:
    """Raises CommandFailed with the members, proxies and clients that the next stage could lock out."""
    session = Session(invocation)
    found = asyncio.run(survey(session))
    if found.membership_error:
        text = f"cannot check the cluster at {','.join(session.endpoints)}: {found.membership_error}"
        hint = f"Run `. /etc/kvorum/root/env` on a member, or pass --endpoints and the TLS flags. {_OVERRIDE}"
        raise CommandFailed(text, hint=hint)
    left = list(dict.fromkeys(servers_left(found, ca_ids)))
    if rotation_stage(ca_ids) == 2:
        left += asyncio.run(_clients_left(session))
    if left:
        lines = "".join(f"\n  {line}" for line in left)
        hint = (
            "A member needs `kvorum install member --cluster-secret FILE`. A proxy or client needs its files from "
            f"`kvorumctl secret renew`, and a client must then reconnect. {_OVERRIDE}"
        )
        raise CommandFailed(f"the secret is unchanged, because its current stage is not finished:{lines}", hint=hint)


def servers_left(found: Survey, ca_ids: Sequence[str]) -> Iterator[str]:
    """A line for each member and proxy that is not known to be at the stage of these CAs."""
    for member in found.members:
        fronts = [process for process in member.processes if not process.address]
        if member.error or not fronts:
            yield f"the member {member.label} cannot be checked: {member.error or 'it does not list its clients'}"
        for front in fronts:
            if not front.secret_cas:
                reason = front.error or "it has no cluster secret, or is older than 0.33.0"
                yield f"the member {member.label} cannot be checked: {reason}"
            elif difference := _difference(front, ca_ids):
                yield f"the member {member.label} {difference}"
    for worker in reporting_workers(process for member in found.members for process in member.processes):
        if not worker.certificate_digest:
            yield f"{label_of(worker)} cannot be checked: it is older than 0.33.0"
        elif worker.secret_cas and (difference := _difference(worker, ca_ids)):
            yield f"{label_of(worker)} {difference}"
        elif worker.certificate_ca not in ("", ca_ids[0]):
            yield f"{label_of(worker)} has a certificate of another CA than the one that signs now"


def _difference(server: ServerProcess, ca_ids: Sequence[str]) -> str:
    if list(server.secret_cas) == list(ca_ids):
        return ""
    if set(ca_ids).isdisjoint(server.secret_cas):
        return "has no CA in common with this file"
    if progress(server.secret_cas) < progress(ca_ids):
        return "is still at an earlier stage"
    return "has a later stage, or another rotation: use the copy of the secret that it has"


async def _clients_left(session: Session) -> list[str]:
    result = await query_clients(session, ClientQuery(only_old_ca=True, limit=MAX_LIMIT))
    lines = sorted(
        f"{client['user'] or 'a client'} at {client['address']} is connected to {client['server']} "
        "with a certificate of the old CA"
        for client in result["clients"]
    )[:MAX_NAMED]
    if (rest := result["matches"] - len(lines)) > 0:
        lines.append(f"{rest} more clients, which `kvorumctl client list --old-ca` lists")
    lines += ["the clients of the {server} cannot be checked: {error}".format(**one) for one in result["unreachable"]]
    return [escape(line.encode()) for line in lines]
