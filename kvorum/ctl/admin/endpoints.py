"""Finds the endpoints of a command that calls each of them separately."""

from __future__ import annotations

from kvorum.base.cli.commands import CommandFailed
from kvorum.ctl.session import Session
from kvorum.pb.plain import MemberListRequest


def target_endpoints(session: Session) -> tuple[str, ...]:
    """The endpoints to query: with --cluster, the client URLs of all members."""
    if not session.flags["cluster"]:
        return session.endpoints
    try:
        members = session.call(MemberListRequest(linearizable=True)).members
    except CommandFailed as error:
        text = f"failed to fetch endpoints from etcd cluster member list: {error.text}"
        raise CommandFailed(text, hint=error.hint) from None
    return tuple(dict.fromkeys(url for member in members for url in member.clientURLs))
