"""`kvorumctl user`, `role` and `auth`: manage authentication and RBAC."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.cli.quoting import quoted
from kvorum.ctl.session import Session, raw
from kvorum.ctl.text.printers import fields_header, truth
from kvorum.ctl.text.stdin import ask, line
from kvorum.errors import USER_EMPTY
from kvorum.pb.auth_pb2 import Permission, UserAddOptions
from kvorum.pb.rpc_pb2 import (
    AuthDisableRequest,
    AuthEnableRequest,
    AuthRoleAddRequest,
    AuthRoleDeleteRequest,
    AuthRoleGetRequest,
    AuthRoleGetResponse,
    AuthRoleGrantPermissionRequest,
    AuthRoleListRequest,
    AuthRoleListResponse,
    AuthRoleRevokePermissionRequest,
    AuthStatusRequest,
    AuthStatusResponse,
    AuthUserAddRequest,
    AuthUserChangePasswordRequest,
    AuthUserDeleteRequest,
    AuthUserGetRequest,
    AuthUserGetResponse,
    AuthUserGrantRoleRequest,
    AuthUserListRequest,
    AuthUserListResponse,
    AuthUserRevokeRoleRequest,
)
from kvorum.ranges import FROM_KEY, end_of_prefix

_KINDS: Final = {"read": Permission.READ, "write": Permission.WRITE, "readwrite": Permission.READWRITE}


def _arguments(call: Invocation, count: int, otherwise: str) -> list[str]:
    if len(call.given.arguments) != count:
        raise CommandFailed(otherwise, EXIT_BAD_ARGUMENTS)
    return call.given.arguments


def _change(call: Invocation, request: Any, done: str) -> None:
    """Send a request whose response has only a header."""
    session = Session(call)
    reply = session.ask(request)
    session.show(reply, lambda: done + "\n")


# Users.


def new_password(call: Invocation, name: str) -> str:
    """Prompt twice for a password, or read the first word of standard input."""
    if not call.given["interactive"]:
        return next(iter(line().split()), "")
    first = ask(f"Password of {name}: ")
    if not first:
        raise CommandFailed("empty password", EXIT_BAD_ARGUMENTS)
    if ask(f"Type password of {name} again for confirmation: ") != first:
        raise CommandFailed("given passwords are different", EXIT_BAD_ARGUMENTS)
    return first


def user_add(call: Invocation) -> None:
    """Runs `user add`."""
    (name,) = _arguments(call, 1, "user add command requires user name as its argument")
    password = ""
    options = UserAddOptions(no_password=call.given["no-password"])
    if call.given["new-user-password"]:
        password = call.given["new-user-password"]
    elif not options.no_password:
        name, colon, password = name.partition(":")
        if not name:
            raise CommandFailed("empty user name is not allowed", EXIT_BAD_ARGUMENTS)
        if not colon:
            password = new_password(call, name)
    _change(call, AuthUserAddRequest(name=name, password=password, options=options), f"User {name} created")


def user_delete(call: Invocation) -> None:
    """Runs `user delete`."""
    (name,) = _arguments(call, 1, "user delete command requires user name as its argument")
    _change(call, AuthUserDeleteRequest(name=name), f"User {name} deleted")


def user_password(call: Invocation) -> None:
    """Runs `user passwd`."""
    (name,) = _arguments(call, 1, "user passwd command requires user name as its argument")
    request, session = AuthUserChangePasswordRequest(name=name, password=new_password(call, name)), Session(call)
    try:
        reply = session.ask(request)
    except CommandFailed as error:
        if error.text != USER_EMPTY.message or not session.keyspace or session.given["keyspace-user"]:
            raise
        from kvorum.ctl.subcommands.as_operator import change_password

        reply = change_password(session, session.keyspace, request)
    session.show(reply, lambda: "Password updated\n")


def user_grant(call: Invocation) -> None:
    """Runs `user grant-role`."""
    name, role = _arguments(call, 2, "user grant command requires user name and role name as its argument")
    _change(call, AuthUserGrantRoleRequest(user=name, role=role), f"Role {role} is granted to user {name}")


def user_revoke(call: Invocation) -> None:
    """Runs `user revoke-role`."""
    name, role = _arguments(call, 2, "user revoke-role requires user name and role name as its argument")
    _change(call, AuthUserRevokeRoleRequest(name=name, role=role), f"Role {role} is revoked from user {name}")


def user_get(call: Invocation) -> None:
    """Runs `user get`."""
    (name,) = _arguments(call, 1, "user get command requires user name as its argument")
    session = Session(call)
    reply: AuthUserGetResponse = session.ask(AuthUserGetRequest(name=name))
    if not call.given["detail"]:
        session.show(reply, lambda: f"User: {name}\nRoles:{''.join(f' {role}' for role in reply.roles)}\n")
        return
    session.write(f"User: {name}\n")
    for role in reply.roles:
        session.write("\n")
        _show_role(session, role, session.ask(AuthRoleGetRequest(role=role)))


def user_list(call: Invocation) -> None:
    """Runs `user list`."""
    _arguments(call, 0, "user list command requires no arguments")
    session = Session(call)
    reply: AuthUserListResponse = session.ask(AuthUserListRequest())
    session.show(reply, lambda: "".join(f"{name}\n" for name in reply.users))


# Roles.


def role_add(call: Invocation) -> None:
    """Runs `role add`."""
    (role,) = _arguments(call, 1, "role add command requires role name as its argument")
    _change(call, AuthRoleAddRequest(name=role), f"Role {role} created")


def role_delete(call: Invocation) -> None:
    """Runs `role delete`."""
    (role,) = _arguments(call, 1, "role delete command requires role name as its argument")
    _change(call, AuthRoleDeleteRequest(role=role), f"Role {role} deleted")


def role_get(call: Invocation) -> None:
    """Runs `role get`."""
    (role,) = _arguments(call, 1, "role get command requires role name as its argument")
    session = Session(call)
    _show_role(session, role, session.ask(AuthRoleGetRequest(role=role)))


def _show_role(session: Session, role: str, reply: AuthRoleGetResponse) -> None:
    def simple() -> bytes:
        lines = [b"Role " + raw(role), b"KV Read:"]
        lines += [_span(one) for one in reply.perm if one.permType != Permission.WRITE]
        lines.append(b"KV Write:")
        lines += [_span(one) for one in reply.perm if one.permType != Permission.READ]
        return b"\n".join(lines) + b"\n"

    def fields() -> str:
        return fields_header(reply.header, session.style) + "".join(
            f'"PermType" :  {Permission.Type.Name(one.permType)}\n'
            f'"Key" : {quoted(one.key)}\n"RangeEnd" : {quoted(one.range_end)}\n'
            for one in reply.perm
        )

    session.show(reply, simple, fields=fields)


def _span(permission: Permission) -> bytes:
    key, end = permission.key, permission.range_end
    if not end:
        return b"\t" + key
    text = b"\t[" + key + (b", <open ended>" if end == FROM_KEY else b", " + end + b")")
    return text + (b" (prefix " + key + b")" if key and end == end_of_prefix(key) else b"")


def role_list(call: Invocation) -> None:
    """Runs `role list`."""
    _arguments(call, 0, "role list command requires no arguments")
    session = Session(call)
    reply: AuthRoleListResponse = session.ask(AuthRoleListRequest())
    named = "".join(f" {quoted(role)}" for role in reply.roles)
    session.show(
        reply,
        lambda: "".join(f"{role}\n" for role in reply.roles),
        fields=lambda: f'{fields_header(reply.header, session.style)}"Roles" :{named}\n',
    )


def _range(call: Invocation, least: int, otherwise: str) -> tuple[bytes, bytes]:
    """The key range given after the first `least` - 1 arguments."""
    given = call.given
    if len(given.arguments) < least:
        raise CommandFailed(otherwise, EXIT_BAD_ARGUMENTS)
    key, *more = given.arguments[least - 1 :]
    if given["prefix"] and given["from-key"]:
        raise CommandFailed("--from-key and --prefix flags are mutually exclusive", EXIT_BAD_ARGUMENTS)
    for flag in ("prefix", "from-key"):
        if more and given[flag]:
            raise CommandFailed(f"unexpected endkey argument with --{flag} flag", EXIT_BAD_ARGUMENTS)
    if given["from-key"] or (given["prefix"] and not key):
        return raw(key) or b"\0", FROM_KEY
    if given["prefix"]:
        return raw(key), end_of_prefix(raw(key))
    return raw(key), raw(more[0]) if more else b""


def role_grant(call: Invocation) -> None:
    """Runs `role grant-permission`."""
    key, end = _range(
        call, 3, "role grant command requires role name, permission type, and key [endkey] as its argument"
    )
    role, kind = call.given.arguments[:2]
    if kind.lower() not in _KINDS:
        raise CommandFailed(f"invalid permission type: {kind}", EXIT_BAD_ARGUMENTS)
    permission = Permission(permType=_KINDS[kind.lower()], key=key, range_end=end)
    _change(call, AuthRoleGrantPermissionRequest(name=role, perm=permission), f"Role {role} updated")


def role_revoke(call: Invocation) -> None:
    """Runs `role revoke-permission`."""
    key, end = _range(call, 2, "role revoke-permission command requires role name and key [endkey] as its argument")
    role, shown_key, *_ = call.given.arguments
    shown_end = end.decode("utf-8", "surrogateescape")
    if not end:
        what = f"key {shown_key}"
    elif end == FROM_KEY:
        what = f"range [{shown_key}, <open ended>"
    else:
        what = f"range [{shown_key}, {shown_end})"
    request = AuthRoleRevokePermissionRequest(role=role, key=key, range_end=end)
    _change(call, request, f"Permission of {what} is revoked from role {role}")


# Authentication.


def auth_status(call: Invocation) -> None:
    """Runs `auth status`."""
    _arguments(call, 0, "auth status command does not accept any arguments")
    session = Session(call)
    reply: AuthStatusResponse = session.ask(AuthStatusRequest())
    session.show(
        reply,
        lambda: f"Authentication Status: {truth(reply.enabled)}\nAuthRevision: {reply.authRevision}\n",
    )


def auth_enable(call: Invocation) -> None:
    """Runs `auth enable`. Creates the root role and grants it to the root user if necessary."""
    _arguments(call, 0, "auth enable command does not accept any arguments")
    session = Session(call)
    missing: dict[str, Callable[[], Any]] = {
        "etcdserver: root user does not have root role": lambda: _make_root(session),
    }
    while True:
        try:
            session.ask(AuthEnableRequest())
            break
        except CommandFailed as error:
            mend = missing.pop(error.text, None)
            if mend is None:
                raise
            mend()
    session.write("Authentication Enabled\n")


def _make_root(session: Session) -> None:
    try:
        session.ask(AuthRoleGetRequest(role="root"))
    except CommandFailed:
        session.ask(AuthRoleAddRequest(name="root"))
    session.ask(AuthUserGrantRoleRequest(user="root", role="root"))


def auth_disable(call: Invocation) -> None:
    """Runs `auth disable`."""
    _arguments(call, 0, "auth disable command does not accept any arguments")
    session = Session(call)
    session.ask(AuthDisableRequest())
    session.write("Authentication Disabled\n")
