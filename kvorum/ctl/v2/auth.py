"""The v2 commands `user`, `role` and `auth`."""

import os
from typing import Any

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.quoting import quoted
from kvorum.ctl.text.stdin import prompt_password
from kvorum.ctl.v2.session import Session, admin_command, flag_or_env, write
from kvorum.tools.v2_client.client import Request, normalize_key
from kvorum.tools.v2_client.responses import json_field, json_list, json_strings


def _call(session: Session, method: str, path: str, body: object = None) -> Any:
    return session.client.send(Request(method, f"/v2/auth/{path}", json=body)).json_or_raise()


def _name_argument(session: Session, kind: str) -> str:
    if len(session.arguments) != 1 or not session.arguments[0]:
        raise CommandFailed(f"Please provide a {kind}")
    return session.arguments[0]


def _set_password(session: Session, name: str, password: str | None) -> None:
    client = session.client  # prompts for the caller's own password first
    password = prompt_password("New password: ") if password is None else password
    client.send(Request("PUT", f"/v2/auth/users/{name}", json={"user": name, "password": password})).json_or_raise()


@admin_command
def user_add(session: Session) -> None:
    name, colon, password = _name_argument(session, "username").partition(":")
    _set_password(session, name, password if colon else None)
    write(f"User {name} created\n")


@admin_command
def user_passwd(session: Session) -> None:
    _set_password(session, _name_argument(session, "username"), None)
    write("Password updated\n")


@admin_command
def user_get(session: Session) -> None:
    user = _call(session, "GET", f"users/{_name_argument(session, 'username')}")
    roles = [role if isinstance(role, str) else json_field(role, "role", "") for role in json_list(user, "roles")]
    padding = " " * len(roles)  # as etcdctl prints it
    write(f"User: {json_field(user, 'user', '')}\nRoles: {padding}{' '.join(roles)}\n")


@admin_command
def user_list(session: Session) -> None:
    session.require_arguments(0)
    write("".join(f"{name}\n" for name in _user_names(session)))


@admin_command
def user_remove(session: Session) -> None:
    name = _name_argument(session, "username")
    has_certificate = bool(flag_or_env(session.flags, os.environ, "cert-file"))
    if has_certificate and not session.flags["allow-guest"] and _gains_as_guest(session, name):
        raise CommandFailed(
            f"deleting {quoted(name)} gives its certificates MORE access, because they then have the role guest",
            hint="Restrict guest first, or keep the user and revoke its roles. To accept that, pass --allow-guest.",
        )
    _call(session, "DELETE", f"users/{name}")
    write(f"User {name} removed\n")


def _gains_as_guest(session: Session, name: str) -> bool:
    """With mTLS, a certificate that names a user cannot act as guest, and any other does."""
    if not json_field(_call(session, "GET", "enable"), "enabled", False):
        return False
    user = session.client.send(Request("GET", f"/v2/auth/users/{name}"))
    guest = session.client.send(Request("GET", "/v2/auth/roles/guest"))
    if guest.status == 404:
        return False
    # A user with a role that no longer exists cannot be read, and counts as having none.
    roles = [] if user.status == 404 else json_list(user.json_or_raise(), "roles")
    for access in ("read", "write"):
        held = [path for role in roles for path in _paths(role, access)]
        for path in _paths(guest.json_or_raise(), access):
            if not any(path == own or (own.endswith("*") and path.startswith(own[:-1])) for own in held):
                return name in _user_names(session)
    return False


def _user_names(session: Session) -> list[str]:
    return [json_field(user, "user", "") for user in json_list(_call(session, "GET", "users"), "users")]


def _paths(role: Any, access: str) -> list[str]:
    permissions = json_field(json_field(role, "permissions", dict[str, Any]()), "kv", dict[str, Any]())
    return json_strings(permissions, access)


@admin_command
def user_change(session: Session) -> None:
    if not session.flags["roles"]:
        raise CommandFailed("No roles specified; please use `--roles`")
    name = _name_argument(session, "username")
    _call(session, "PUT", f"users/{name}", {"user": name, session.name: session.flags["roles"]})
    write(f"User {name} updated\n")


@admin_command
def role_add(session: Session) -> None:
    name = _name_argument(session, "role name")
    response = session.client.send(Request("PUT", f"/v2/auth/roles/{name}", json={"role": name}))
    if response.status == 409 or (response.status == 403 and name == "root"):
        raise CommandFailed(f"Role {name} already exists")
    response.json_or_raise()
    write(f"Role {name} created\n")


@admin_command
def role_get(session: Session) -> None:
    role = _call(session, "GET", f"roles/{_name_argument(session, 'role name')}")
    write(f"Role: {json_field(role, 'role', '')}\n")
    for access in ("read", "write"):
        write(f"KV {access.title()}:\n" + "".join(f"\t{path}\n" for path in _paths(role, access)))


@admin_command
def role_list(session: Session) -> None:
    session.require_arguments(0)
    write("".join(f"{json_field(role, 'role', '')}\n" for role in json_list(_call(session, "GET", "roles"), "roles")))


@admin_command
def role_remove(session: Session) -> None:
    name = _name_argument(session, "role name")
    _call(session, "DELETE", f"roles/{name}")
    write(f"Role {name} removed\n")


@admin_command
def role_change(session: Session) -> None:
    flags, path = session.flags, session.flags["path"]
    if not path:
        raise CommandFailed("No path specified; please use `--path`")
    if normalize_key(path) != path:
        raise CommandFailed(f"Not canonical path; please use `--path={normalize_key(path)}`")
    if flags["read"] + flags["write"] + flags["readwrite"] != 1:
        raise CommandFailed("Please specify exactly one of --read, --write or --readwrite")
    name = _name_argument(session, "role name")
    permissions = {access: [path] for access in ("read", "write") if flags[access] or flags["readwrite"]}
    _call(session, "PUT", f"roles/{name}", {"role": name, session.name: {"kv": permissions}})
    write(f"Role {name} updated\n")


@admin_command
def switch(session: Session) -> None:
    session.require_arguments(0)
    _call(session, "PUT" if session.name == "enable" else "DELETE", "enable")
    write(f"Authentication {session.name.title()}d\n")
