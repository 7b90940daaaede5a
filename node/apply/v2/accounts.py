"""The users and roles of the v2 API, which are separate from those of v3. A request is authorized where it executes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, Final

import orjson

from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.v2.rows import AUTH_ENABLED, ROLES, USERS, TreeState, table_end
from kvorum.node.links import v2
from kvorum.node.links.v2 import HttpError, as_text, json_line

ROOT: Final = "root"
GUEST: Final = "guest"
READ: Final = "read"
WRITE: Final = "write"

MAX_BYTES: Final = 16 << 20
"""Users and roles are held in memory. This decides the outcome of logged requests, so a change needs a capability."""

Json = dict[str, Any]
Permissions = dict[str, list[str] | None]
"""Patterns by READ and WRITE."""

_EVERYTHING: Final[Permissions] = {READ: ["/*"], WRITE: ["/*"]}


class PasswordCheckRequired(Exception):
    """The front must check the caller's password against this hash, which is empty for an unknown user."""

    def __init__(self, password_hash: bytes) -> None:
        self.password_hash = password_hash


class Accounts:
    """A user is {"password": hash, "roles": names or null}, and a role its `Permissions`."""

    def __init__(self, database: Database, state: TreeState) -> None:
        self._database = database
        self._state = state
        self.enabled = database.get(AUTH_ENABLED) is not None
        self._tables: dict[bytes, dict[str, Json]] = {USERS: {}, ROLES: {}}
        self._size_bytes = 0
        for table, records in self._tables.items():
            for row, value in database.scan(table, table_end(table)):
                records[row[len(table) :].decode()] = orjson.loads(value)
                self._size_bytes += len(row) + len(value)
        self._users, self._roles = self._tables[USERS], self._tables[ROLES]

    @property
    def count(self) -> int:
        return len(self._users) + len(self._roles)

    @property
    def has_unrestricted_guest(self) -> bool:
        """Whether the role guest has the permissions that enabling gives it by default."""
        return all(self.is_permitted(v2.GUEST, access, b"/", recursive=True) for access in (READ, WRITE))

    # authorization

    def is_root(self, caller: bytes) -> bool:
        """Whether the caller has full access. Raises PasswordCheckRequired."""
        return not self.enabled or ROOT in self._roles_of(caller)

    def is_permitted(self, caller: bytes, access: str, key: bytes, *, recursive: bool) -> bool:
        """`access` is READ or WRITE. Call it only while authentication is enabled. Raises PasswordCheckRequired."""
        for name in self._roles_of(caller):
            if name == ROOT:
                return True
            for text in self._roles.get(name, {}).get(access) or ():
                pattern = text.encode()
                if key.startswith(pattern[:-1]) if pattern.endswith(b"*") else (key == pattern and not recursive):
                    return True
        return False

    def _roles_of(self, caller: bytes) -> list[str]:
        kind, rest = caller[:1], caller[1:]
        if kind == v2.MEMBER:
            return [ROOT]
        if kind == v2.PASSWORD:
            user = self._users.get(as_text(rest[len(v2.NO_PROOF) :]))
            password_hash = b"" if user is None else user["password"].encode()
            if user is None or not rest.startswith(v2.password_proof(password_hash)):
                raise PasswordCheckRequired(password_hash)
        else:
            user = self._users.get(as_text(rest)) if kind == v2.CERTIFICATE else None
        return [GUEST] if user is None else user["roles"] or []

    # reads

    def get(self, path: bytes) -> bytes:
        """The response for `enable`, `users`, `users/NAME`, `roles` or `roles/NAME`. Raises HttpError."""
        match as_text(path).split("/"):
            case ["users"]:
                role_counts = Counter(role for user in self._users.values() for role in user["roles"] or ())
                if (
                    sum(count * len(orjson.dumps(self._roles.get(role))) for role, count in role_counts.items())
                    > MAX_BYTES
                ):
                    raise _error(400, f"the users' roles exceed {MAX_BYTES} bytes together: get each user by name")
                users = [
                    self._user_json(name, lambda role: role == ROOT or role in self._roles)
                    for name in sorted(self._users)
                ]
                return json_line({"users": users or None})
            case ["users", name]:
                return json_line(self._user_json(name, lambda _role: True))
            case ["roles"]:
                return json_line({"roles": [self._role_json(name) for name in sorted([ROOT, *self._roles])]})
            case ["roles", name]:
                return json_line(self._role_json(name))
        return json_line({"enabled": self.enabled})

    def _user_json(self, name: str, is_listed: Callable[[str], bool]) -> Json:
        roles = [self._role_json(role) for role in self._require_user(name)["roles"] or () if is_listed(role)]
        return {"user": name, "roles": roles} if roles else {"user": name}

    def _role_json(self, name: str) -> Json:
        return {"role": name, "permissions": {"kv": _EVERYTHING if name == ROOT else self._require_role(name)}}

    def _require_user(self, name: str) -> Json:
        if name not in self._users:
            raise _error(404, f"User {name} does not exist.")
        return self._users[name]

    def _require_role(self, name: str) -> Permissions:
        if name not in self._roles:
            raise _error(404, f"Role {name} does not exist.")
        return self._roles[name]

    # changes

    def change(self, path: bytes, body: bytes) -> tuple[int, bytes]:
        """Executes a PUT that the front has validated, or a DELETE if `body` is empty. Raises HttpError."""
        table, _, name = as_text(path).partition("/")
        if table == "enable":
            self._set_enabled(bool(body))
        elif table == "roles" and name == ROOT:
            raise _error(403, f"Cannot modify role {name}: is root role.")
        elif body:
            status, response = (self._put_user if table == "users" else self._put_role)(name, orjson.loads(body))
            return status, json_line(response)
        elif table == "roles":
            self._delete(ROLES, "Role", name)
        elif name == ROOT and self.enabled:
            raise _error(403, "Cannot delete root user while auth is enabled.")
        else:
            self._delete(USERS, "User", name)
        return 200, b""

    def _delete(self, table: bytes, kind: str, name: str) -> None:
        if name not in self._tables[table]:
            raise _error(404, f"{kind} {name} does not exist" if table == USERS else f"{kind} {name} doesn't exist.")
        self._store(table, name, None)

    def _set_enabled(self, enabled: bool) -> None:
        if enabled == self.enabled:
            raise _error(409, "already enabled" if enabled else "already disabled")
        if enabled and ROOT not in self._users:
            raise _error(409, "No root user available, please create one")
        if enabled and GUEST not in self._roles:
            self._store(ROLES, GUEST, _EVERYTHING)
        self.enabled = enabled
        self._database.pending[AUTH_ENABLED] = b"" if enabled else None

    def _put_user(self, name: str, update: Json) -> tuple[int, Json]:
        status = 200
        if update["grant"] or update["revoke"] or (name in self._users and not update["roles"]):
            user = self._updated_user(name, update)
        elif not update["password"]:
            raise _error(400, f"Cannot create user {name} with an empty password")
        elif name in self._users:
            raise _error(409, f"User {name} already exists.")
        else:
            user = {"password": update["password"], "roles": update["roles"]}
            status = 200 if update["roles"] else 201
        if name == ROOT and ROOT not in (user["roles"] or ()):
            user["roles"] = [*(user["roles"] or ()), ROOT]
        self._store(USERS, name, user)
        return status, {"user": name, "roles": user["roles"]}

    def _updated_user(self, name: str, update: Json) -> Json:
        """Returns an existing user with the update's password and changes of roles. Raises if nothing changes."""
        old = self._require_user(name)
        roles = set(old["roles"] or ())
        for role in update["grant"] or ():
            if role in roles:
                raise _error(409, f"Granting duplicate role {role} for user {name}")
            roles.add(role)
        for role in update["revoke"] or ():
            if role not in roles:
                raise _error(409, f"Revoking ungranted role {role} for user {name}")
            roles.remove(role)
        user = {"password": update["password"] or old["password"], "roles": sorted(roles)}
        if user == old:
            raise _error(400, "User not updated. Use grant/revoke/password to update the user.")
        return user

    def _put_role(self, name: str, update: Json) -> tuple[int, Json]:
        if update["grant"] is None and update["revoke"] is None:
            if name in self._roles:
                raise _error(409, f"Role {name} already exists.")
            self._store(ROLES, name, update["permissions"])
            return 201, self._role_json(name)
        old = self._require_role(name)
        role: Permissions = {}
        for access in (READ, WRITE):
            patterns = set(old[access] or ())
            for pattern in (update["grant"] or {}).get(access) or ():
                if pattern in patterns:
                    raise _error(409, f"Granting duplicate {access} permission {pattern}")
                patterns.add(pattern)
            role[access] = sorted(patterns.difference((update["revoke"] or {}).get(access) or ()))
        if role == old:
            raise _error(400, "Role not updated. Use grant/revoke to update the role.")
        self._store(ROLES, name, role)
        return 200, self._role_json(name)

    def _store(self, table: bytes, name: str, record: Json | None) -> None:
        records, row = self._tables[table], table + name.encode()
        value = None if record is None else orjson.dumps(record)
        old = self._database.get(row)
        added_bytes = (0 if value is None else len(row) + len(value)) - (0 if old is None else len(row) + len(old))
        if added_bytes > 0 and self._size_bytes + added_bytes > MAX_BYTES:
            raise _error(400, f"users and roles are limited to {MAX_BYTES} bytes")
        self._size_bytes += added_bytes
        self._state.size_bytes += added_bytes
        self._database.pending[row] = value
        if record is None:
            del records[name]
        else:
            records[name] = record


def _error(status: int, text: str) -> HttpError:
    return HttpError(status, f"auth: {text}")
