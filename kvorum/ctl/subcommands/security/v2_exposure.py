"""Asks before `auth enable` leaves the v2 keys open, or cuts off their clients."""

import asyncio
from typing import Final

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.protocol.v2_exposure import Exposure
from kvorum.ctl.admin.survey import survey
from kvorum.ctl.context import prompt_yes_no
from kvorum.ctl.session import Session
from kvorum.ctl.stderr import log
from kvorum.pb.rpc_pb2 import AuthStatusRequest, MemberListRequest

_CONSEQUENCES: Final = {
    Exposure.IN_USE: "The v2 API has keys, but no authentication. Any client can STILL read and write them afterwards.",
    Exposure.GUEST: "The v2 role guest has full access. Any client can STILL read and write the v2 keys afterwards.",
    Exposure.UNUSED: "The v2 API has no authentication. Its clients will be DENIED until it has.",
}
_HINT: Final = (
    "Enable v2 authentication and restrict its role guest first, or start the members with --allow-v2-without-auth. "
    "To go on without either, pass --yes."
)


def confirm_v2_exposure(session: Session) -> None:
    """Raises CommandFailed unless v2 is unaffected, or the operator agrees."""
    consequence = _consequence(session)
    if consequence is None:
        return
    log.info(consequence)
    if not session.flags["yes"] and not asyncio.run(prompt_yes_no('Type "yes" to continue: ')):
        raise CommandFailed("not confirmed; nothing was changed", hint=_HINT)


def _consequence(session: Session) -> str | None:
    """Each member has its own --enable-v2, so all are queried. A named keyspace and a proxy have no v2 API."""
    if session.keyspace or session.call(AuthStatusRequest()).enabled:
        return None
    if not all(member.ID for member in session.call(MemberListRequest()).members):  # A proxy lists itself, without one.
        return None
    exposures = {member.v2_exposure for member in asyncio.run(survey(session)).members}
    return next((text for exposure, text in _CONSEQUENCES.items() if exposure in exposures), None)
