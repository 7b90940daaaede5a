"""`kvorumctl user`, `role` and `auth`: manage authentication and RBAC."""

from __future__ import annotations

import sys
from typing import Any, Final

from kvorum import EtcdError
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.base.protocol.identities import pattern_error, template_error
from kvorum.base.protocol.ranges import FROM_KEY, end_of_prefix
from kvorum.base.quoting import quoted
from kvorum.client import api
from kvorum.client.operator_api import ADD_PATTERN, GRANT_PER_USER, REVOKE_PER_USER
from kvorum.ctl.session import Session, argument_bytes
from kvorum.ctl.text.printers import fields_header, format_bool
from kvorum.ctl.text.stdin import prompt_password, read_line
from kvorum.errors import ROOT_ROLE_NOT_EXIST, USER_EMPTY
from kvorum.pb.auth_pb2 import Permission, UserAddOptions
from kvorum.pb.identity_pb2 import (
    AddPatternRequest,
    GrantPerUserRequest,
    RevokePerUserRequest,
    RoleGetResponse,
    UserChangePasswordResponse,
    UserDeleteResponse,
    UserGetResponse,
)
from kvorum.pb.rpc_pb2 import (
    AuthDisableRequest,
    AuthEnableRequest,
    AuthenticateRequest,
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

_KINDS: Final = {"read": Permission.READ, "write": Permission.WRITE, "readwrite": Permission.READWRITE}


_IDENTITY_METHODS: Final[dict[type, Any]] = {
    method.request: method for method in (ADD_PATTERN, GRANT_PER_USER, REVOKE_PER_USER)
}


def _send_and_print(invocation: Invocation, request: Any, success_text: str) -> None:
    session = Session(invocation)
    try:
        reply = session.call(request, method=_IDENTITY_METHODS.get(type(request)))
    except CommandFailed as error:
        if "unknown service kvorum.Identity" in error.text:
            raise CommandFailed("--pattern and --per-user require kvorum's members and proxies, not etcd's") from None
        raise
    session.show(reply, lambda: success_text + "\n")


# Users.


def read_new_password(invocation: Invocation, name: str) -> str:
    """Prompt twice for a password, or read the first word of standard input."""
    if not invocation.flags["interactive"]:
        return next(iter(read_line().split()), "")
    first = prompt_password(f"Password of {name}: ")
    if not first:
        raise CommandFailed("empty password", EXIT_BAD_ARGUMENTS)
    if prompt_password(f"Type password of {name} again for confirmation: ") != first:
        raise CommandFailed("given passwords are different", EXIT_BAD_ARGUMENTS)
    return first


def user_add(invocation: Invocation) -> None:
    (name,) = invocation.require_arguments(1, "user add command requires user name as its argument")
    if invocation.flags["pattern"]:
        if invocation.flags["new-user-password"]:
            raise CommandFailed("a pattern has no password", EXIT_BAD_ARGUMENTS)
        if error := pattern_error(name):
            raise CommandFailed(error, EXIT_BAD_ARGUMENTS)
        _send_and_print(invocation, AddPatternRequest(name=name), f"Pattern {name} created")
        return
    password = ""
    options = UserAddOptions(no_password=invocation.flags["no-password"])
    if invocation.flags["new-user-password"]:
        password = invocation.flags["new-user-password"]
    elif not options.no_password:
        name, colon, password = name.partition(":")
        if not name:
            raise CommandFailed("empty user name is not allowed", EXIT_BAD_ARGUMENTS)
        if not colon:
            password = read_new_password(invocation, name)
    _send_and_print(
        invocation, AuthUserAddRequest(name=name, password=password, options=options), f"User {name} created"
    )


def user_delete(invocation: Invocation) -> None:
    (name,) = invocation.require_arguments(1, "user delete command requires user name as its argument")
    session = Session(invocation)
    users = session.call(AuthUserListRequest()).users
    possible_patterns = [user for user in users if user != name and user.endswith("*") and name.startswith(user[:-1])]
    is_revoked = False
    if possible_patterns or invocation.flags["revoke-name"]:
        from kvorum.ctl.subcommands.security.user_deletion import prepare_deletion

        is_revoked = prepare_deletion(session, name, possible_patterns)
    reply = session.call(AuthUserDeleteRequest(name=name))
    session.show(reply, lambda: f"User {name} deleted\n")
    if not is_revoked and (pattern := UserDeleteResponse.FromString(reply.SerializeToString()).pattern):
        text = f"the pattern {quoted(pattern)} still admits a certificate with the name {quoted(name)}"
        print(f"Warning: {text}. To cut it off, run `kvorumctl certificate revoke --name`.", file=sys.stderr)


def user_password(invocation: Invocation) -> None:
    (name,) = invocation.require_arguments(1, "user passwd command requires user name as its argument")
    request = AuthUserChangePasswordRequest(name=name, password=read_new_password(invocation, name))
    session = Session(invocation)
    try:
        reply = session.call(request)
    except CommandFailed as error:
        if error.text != USER_EMPTY.message or not session.keyspace or session.flags["keyspace-user"]:
            raise
        from kvorum.ctl.admin.as_operator import change_password

        reply = change_password(session, session.keyspace, request)
    if UserChangePasswordResponse.FromString(reply.SerializeToString()).no_password or _is_passwordless(
        session, request
    ):
        raise CommandFailed(
            f"the user {quoted(name)} was added with --no-password, so it has no password and cannot get one",
            hint="For a login, add another user with a password, and grant it the same roles.",
        )
    session.show(reply, lambda: "Password updated\n")


def _is_passwordless(session: Session, change: AuthUserChangePasswordRequest) -> bool:
    """The change succeeds without effect for such a user. The responses of etcd and earlier releases hide that."""
    from kvorum.ctl.admin.as_operator import read_users

    settings = session.client_kwargs
    if change.name == settings["keyspace_user" if session.keyspace else "user"]:  # It has just logged in.
        return False
    try:
        return any(user.options.no_password for user in read_users(session).users if user.name == change.name.encode())
    except EtcdError:  # Proxies and etcd lack that call, so only a login can show it there.
        try:
            session.unauthenticated_client.call(
                api.AUTHENTICATE, AuthenticateRequest(name=change.name, password=change.password)
            )
        except EtcdError as error:
            return "no password user" in error.message
        return False


def user_grant(invocation: Invocation) -> None:
    name, role = invocation.require_arguments(2, "user grant command requires user name and role name as its argument")
    _send_and_print(
        invocation, AuthUserGrantRoleRequest(user=name, role=role), f"Role {role} is granted to user {name}"
    )


def user_revoke(invocation: Invocation) -> None:
    name, role = invocation.require_arguments(2, "user revoke-role requires user name and role name as its argument")
    _send_and_print(
        invocation, AuthUserRevokeRoleRequest(name=name, role=role), f"Role {role} is revoked from user {name}"
    )


def user_get(invocation: Invocation) -> None:
    (name,) = invocation.require_arguments(1, "user get command requires user name as its argument")
    session = Session(invocation)
    reply: AuthUserGetResponse = session.call(AuthUserGetRequest(name=name))
    is_pattern = UserGetResponse.FromString(reply.SerializeToString()).is_pattern
    heading = f"{'Pattern' if is_pattern else 'User'}: {name}\n"
    if not invocation.flags["detail"]:
        text = f"{heading}Roles:{''.join(f' {role}' for role in reply.roles)}\n"
        session.show(reply, lambda: text, json=UserGetResponse.FromString(reply.SerializeToString()))
        return
    session.write(heading)
    for role in reply.roles:
        session.write("\n")
        _show_role(session, role, session.call(AuthRoleGetRequest(role=role)))


def user_list(invocation: Invocation) -> None:
    invocation.require_arguments(0, "user list command requires no arguments")
    session = Session(invocation)
    reply: AuthUserListResponse = session.call(AuthUserListRequest())
    session.show(reply, lambda: "".join(f"{name}\n" for name in reply.users))


# Roles.


def role_add(invocation: Invocation) -> None:
    (role,) = invocation.require_arguments(1, "role add command requires role name as its argument")
    _send_and_print(invocation, AuthRoleAddRequest(name=role), f"Role {role} created")


def role_delete(invocation: Invocation) -> None:
    (role,) = invocation.require_arguments(1, "role delete command requires role name as its argument")
    _send_and_print(invocation, AuthRoleDeleteRequest(role=role), f"Role {role} deleted")


def role_get(invocation: Invocation) -> None:
    (role,) = invocation.require_arguments(1, "role get command requires role name as its argument")
    session = Session(invocation)
    _show_role(session, role, session.call(AuthRoleGetRequest(role=role)))


def _show_role(session: Session, role: str, reply: AuthRoleGetResponse) -> None:
    extended = RoleGetResponse.FromString(reply.SerializeToString())

    def simple() -> bytes:
        lines = [b"Role " + argument_bytes(role)]
        for heading, excluded in ((b"KV Read:", Permission.WRITE), (b"KV Write:", Permission.READ)):
            lines += [heading, *(_format_permission_range(item) for item in reply.perm if item.permType != excluded)]
            lines += [
                _format_permission_range(item) + b" (per user)"
                for item in extended.per_user
                if item.permType != excluded
            ]
        return b"\n".join(lines) + b"\n"

    def fields() -> str:
        return fields_header(reply.header, session.style) + "".join(
            f'"PermType" :  {Permission.Type.Name(permission.permType)}\n'
            f'"Key" : {quoted(permission.key)}\n"RangeEnd" : {quoted(permission.range_end)}\n'
            for permission in reply.perm
        )

    session.show(reply, simple, fields=fields, json=extended)


def _format_permission_range(permission: Permission) -> bytes:
    key = permission.key
    end = permission.range_end
    if not end:
        return b"\t" + key
    text = b"\t[" + key + (b", <open ended>" if end == FROM_KEY else b", " + end + b")")
    return text + (b" (prefix " + key + b")" if key and end == end_of_prefix(key) else b"")


def role_list(invocation: Invocation) -> None:
    invocation.require_arguments(0, "role list command requires no arguments")
    session = Session(invocation)
    reply: AuthRoleListResponse = session.call(AuthRoleListRequest())
    quoted_roles = "".join(f" {quoted(role)}" for role in reply.roles)
    session.show(
        reply,
        lambda: "".join(f"{role}\n" for role in reply.roles),
        fields=lambda: f'{fields_header(reply.header, session.style)}"Roles" :{quoted_roles}\n',
    )


def _parse_key_range(invocation: Invocation, min_arguments: int, usage_error: str) -> tuple[bytes, bytes]:
    """The key range given after the first `min_arguments` - 1 arguments."""
    flags = invocation.flags
    if len(flags.arguments) < min_arguments:
        raise CommandFailed(usage_error, EXIT_BAD_ARGUMENTS)
    key, *extra = flags.arguments[min_arguments - 1 :]
    if flags["prefix"] and flags["from-key"]:
        raise CommandFailed("--from-key and --prefix flags are mutually exclusive", EXIT_BAD_ARGUMENTS)
    for flag in ("prefix", "from-key"):
        if extra and flags[flag]:
            raise CommandFailed(f"unexpected endkey argument with --{flag} flag", EXIT_BAD_ARGUMENTS)
    if flags["from-key"] or (flags["prefix"] and not key):
        return argument_bytes(key) or b"\0", FROM_KEY
    if flags["prefix"]:
        return argument_bytes(key), end_of_prefix(argument_bytes(key))
    return argument_bytes(key), argument_bytes(extra[0]) if extra else b""


def role_grant(invocation: Invocation) -> None:
    key, end = _parse_key_range(
        invocation, 3, "role grant command requires role name, permission type, and key [endkey] as its argument"
    )
    role, kind = invocation.flags.arguments[:2]
    if kind.lower() not in _KINDS:
        raise CommandFailed(f"invalid permission type: {kind}", EXIT_BAD_ARGUMENTS)
    permission = Permission(permType=_KINDS[kind.lower()], key=key, range_end=end)
    request_type = GrantPerUserRequest if invocation.flags["per-user"] else AuthRoleGrantPermissionRequest
    if invocation.flags["per-user"] and (error := template_error(key, end)):
        raise CommandFailed(error, EXIT_BAD_ARGUMENTS)
    _send_and_print(invocation, request_type(name=role, perm=permission), f"Role {role} updated")


def role_revoke(invocation: Invocation) -> None:
    key, end = _parse_key_range(
        invocation, 2, "role revoke-permission command requires role name and key [endkey] as its argument"
    )
    role, key_text, *_ = invocation.flags.arguments
    end_text = end.decode("utf-8", "surrogateescape")
    if not end:
        subject = f"key {key_text}"
    elif end == FROM_KEY:
        subject = f"range [{key_text}, <open ended>"
    else:
        subject = f"range [{key_text}, {end_text})"
    request_type = RevokePerUserRequest if invocation.flags["per-user"] else AuthRoleRevokePermissionRequest
    request = request_type(role=role, key=key, range_end=end)
    _send_and_print(invocation, request, f"Permission of {subject} is revoked from role {role}")


# Authentication.


def auth_status(invocation: Invocation) -> None:
    invocation.require_arguments(0, "auth status command does not accept any arguments")
    session = Session(invocation)
    reply: AuthStatusResponse = session.call(AuthStatusRequest())
    session.show(
        reply,
        lambda: f"Authentication Status: {format_bool(reply.enabled)}\nAuthRevision: {reply.authRevision}\n",
    )


def auth_enable(invocation: Invocation) -> None:
    """Creates the root role and grants it to the root user if necessary."""
    invocation.require_arguments(0, "auth enable command does not accept any arguments")
    from kvorum.ctl.subcommands.security.v2_exposure import confirm_v2_exposure

    session = Session(invocation)
    confirm_v2_exposure(session)
    try:
        session.call(AuthEnableRequest())
    except CommandFailed as error:
        if error.text != ROOT_ROLE_NOT_EXIST.message:
            raise
        _ensure_root_role(session)
        session.call(AuthEnableRequest())
    session.write("Authentication Enabled\n")


def _ensure_root_role(session: Session) -> None:
    try:
        session.call(AuthRoleGetRequest(role="root"))
    except CommandFailed:
        session.call(AuthRoleAddRequest(name="root"))
    session.call(AuthUserGrantRoleRequest(user="root", role="root"))


def auth_disable(invocation: Invocation) -> None:
    invocation.require_arguments(0, "auth disable command does not accept any arguments")
    session = Session(invocation)
    session.call(AuthDisableRequest())
    session.write("Authentication Disabled\n")
