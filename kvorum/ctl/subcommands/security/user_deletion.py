"""Keeps `kvorumctl user delete` from giving the user's certificates the permissions of a pattern."""

from __future__ import annotations

import asyncio

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.quoting import quoted
from kvorum.ctl.admin.accounts import User, permissions_of
from kvorum.ctl.admin.fallback import KEEP_IT, Accounts, Gain, find_gain
from kvorum.ctl.admin.revocations import read_revoked_names, store_revoked_names
from kvorum.ctl.context import OperatorContext
from kvorum.ctl.session import Session
from kvorum.errors import ROLE_NOT_FOUND
from kvorum.pb.identity_pb2 import RoleGetResponse, UserGetResponse
from kvorum.pb.rpc_pb2 import AuthRoleGetRequest, AuthUserGetRequest
from kvorum.tools.source.interfaces import ReplicationError


def prepare_deletion(session: Session, name: str, possible_patterns: list[str]) -> bool:
    """Revokes the name on request, and returns whether it is revoked. Raises CommandFailed if it would gain access."""
    users = {user: _read_user(session, user) for user in (name, *possible_patterns)}
    role_names = {role for user in users.values() for role in user.roles}
    roles = {role: _read_role(session, role) for role in role_names}
    accounts = Accounts(users, {role: permissions_of(found.perm, found.per_user) for role, found in roles.items()})
    gain = find_gain(name, accounts, accounts)
    if not users[name].is_pattern:
        return asyncio.run(_prepare_user(session, name, gain))
    if session.flags["revoke-name"]:
        raise CommandFailed(f"--revoke-name takes no pattern: to lock out its names, {KEEP_IT}", EXIT_BAD_ARGUMENTS)
    _require_consent(session, gain, KEEP_IT)
    return False


async def _prepare_user(session: Session, name: str, gain: Gain | None) -> bool:
    context = OperatorContext(session, "user")
    try:
        async with context.stack:
            revoked = await read_revoked_names(context)
            if revoked is not None and name in revoked.names:
                return True
            if not session.flags["revoke-name"]:
                _require_consent(session, gain, KEEP_IT if revoked is None else "pass --revoke-name")
                return False
            if revoked is None:
                text = f"--revoke-name needs the operator at a kvorum member. To lock out the user here, {KEEP_IT}"
                raise CommandFailed(text, hint="Nothing was changed.")
            await store_revoked_names(context, [name])
    except ReplicationError as error:
        raise CommandFailed(str(error)) from None
    context.host.info(f"Revoked the name {quoted(name)}")
    return True


def _require_consent(session: Session, gain: Gain | None, remedy: str) -> None:
    if gain is not None and not session.flags["allow-pattern"]:
        hint = f"Nothing was changed. To lock them out, {remedy}. To accept that, pass --allow-pattern."
        raise CommandFailed(str(gain), hint=hint)


def _read_user(session: Session, name: str) -> User:
    user = UserGetResponse.FromString(session.call(AuthUserGetRequest(name=name)).SerializeToString())
    return User(frozenset(user.roles), user.is_pattern)


def _read_role(session: Session, name: str) -> RoleGetResponse:
    """A user may have the role root although that was never added."""
    try:
        return RoleGetResponse.FromString(session.call(AuthRoleGetRequest(role=name)).SerializeToString())
    except CommandFailed as error:
        if error.text != ROLE_NOT_FOUND.message:
            raise
        return RoleGetResponse()
