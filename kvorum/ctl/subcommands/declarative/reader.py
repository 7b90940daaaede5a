"""Reads and validates a cluster file.

It works on YAML's nodes, which have line numbers. Every value is taken as text and given to the parser of its flag,
so YAML's own types never turn a name such as `no` or `010` into something else.
"""

from __future__ import annotations

import base64
import difflib
import re
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple, cast, get_args

import yaml
from yaml import MappingNode, Node, ScalarNode, SequenceNode

from kvorum.base.cli.flags import BOOL, parse_value
from kvorum.base.protocol.identities import USER_VARIABLE, pattern_error, template_error
from kvorum.base.protocol.keyspaces import NAME_RULE, is_valid_name
from kvorum.base.protocol.ranges import FROM_KEY, end_of_prefix
from kvorum.base.quoting import quoted
from kvorum.base.tenancy.tenant_settings import settings_error
from kvorum.client.calls.auth import Access
from kvorum.client.calls.catalog import with_changes
from kvorum.client.values import KeyspaceSettings
from kvorum.ctl.admin.accounts import ROOT, Scope, union
from kvorum.ctl.flags import DEFAULT_KEYSPACE, SETTINGS, TENANT_SETTINGS
from kvorum.ctl.setting_values import (
    IDENTITY_FIELDS,
    MODE,
    NUMBERS,
    RETENTION,
    UNLIKELY_HOURS,
    is_bare_retention,
    parse_retention,
)
from kvorum.ctl.slips import name_warnings, value_warning
from kvorum.ctl.subcommands.declarative.model import (
    Declaration,
    DeclaredName,
    DeclaredRole,
    DeclaredSettings,
    DeclaredUser,
    InvalidFile,
)
from kvorum.pb.operator_pb2 import Settings

_FLAGS: Final = {flag.name: flag for flag in (*SETTINGS, *TENANT_SETTINGS) if flag.name != "revoke-certificate"}
_CLUSTER_KEYS: Final = tuple(flag.name for flag in SETTINGS)
_TOP_LEVEL_KEYS: Final = ("cluster", "keyspace", "complete", *_CLUSTER_KEYS, "roles", "users", "keyspaces")
_EXTENSION: Final = "x-"
"""Begins a top-level key that is ignored, so that it can hold anchors."""
_ACCESS_KEYS: Final = get_args(Access)
_PERMISSION_KEYS: Final = (*_ACCESS_KEYS, "prefix", "from-key", "end", "per-user")
_USER_KEYS: Final = ("roles", "pattern", "no-password")

_PASSWORD_HINT: Final = "the file holds no passwords: use `kvorumctl user passwd`"
_REVOCATION_HINT: Final = "the file holds no revocations: use `kvorumctl certificate revoke`"
_HINTS: Final = {
    "password": _PASSWORD_HINT,
    "new-user-password": _PASSWORD_HINT,
    "revoke-certificate": _REVOCATION_HINT,
}

_TAG: Final = "tag:yaml.org,2002:"


class _Entry(NamedTuple):
    line: int
    value: Node


def read_declaration(data: bytes) -> Declaration:
    """Raises InvalidFile, with all problems of the file."""
    reader = _Reader()
    declaration = reader.declaration(_compose(data))
    if reader.problems:
        raise InvalidFile(*reader.problems)
    return declaration


def _compose(data: bytes) -> Node:
    try:
        documents = list(yaml.compose_all(data, yaml.CSafeLoader if yaml.__with_libyaml__ else yaml.SafeLoader))
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        context = f"{error.context} from line {error.context_mark.line + 1}, " if error.context_mark else ""
        hint = '; a single dash needs quotes, as in `keyspace: "-"`' if re.search(rb"keyspace: -\s", data) else ""
        raise InvalidFile((line, f"invalid YAML: {context}{error.problem}{hint}")) from None
    except yaml.reader.ReaderError as error:
        line = data.count(b"\n", 0, error.position) + 1
        raise InvalidFile((line, f"the file must be UTF-8 text: {error.reason}")) from None
    roots: list[Node] = [root for root in documents if not _is_null(root)]
    if not roots:
        raise InvalidFile((1, "the file is empty"))
    if len(roots) > 1:
        raise InvalidFile((_line(roots[1]), "a second YAML document begins here: apply each from a file of its own"))
    return roots[0]


class _Reader:
    def __init__(self) -> None:
        self.problems: list[tuple[int, str]] = []
        self._warnings: list[tuple[int, str]] = []

    @contextmanager
    def _checking(self, line: int, subject: str = "") -> Iterator[None]:
        """Records a ValueError as a problem of this line, and continues after the block."""
        try:
            yield
        except ValueError as error:
            self.problems.append((line, f"{subject} {error}".lstrip()))

    def declaration(self, root: Node) -> Declaration:
        entries = self._mapping(_Entry(_line(root), root), "the file", _TOP_LEVEL_KEYS)
        roles, users, keyspaces = (entries.get(section) for section in ("roles", "users", "keyspaces"))
        return Declaration(
            cluster_name=self._name(entries, "cluster"),
            keyspace_name=self._name(entries, "keyspace"),
            complete_line=entries["complete"].line if self._switch(entries, "complete") else 0,
            cluster=self._settings({key: entry for key, entry in entries.items() if key in _CLUSTER_KEYS}),
            roles=self._roles(roles) if roles else None,
            users=self._users(users) if users else None,
            keyspaces=self._keyspaces(keyspaces) if keyspaces else None,
            keyspaces_line=keyspaces.line if keyspaces else 0,
            users_line=users.line if users else 0,
            warnings=sorted(set(self._warnings)),
        )

    def _name(self, entries: dict[str, _Entry], key: str) -> DeclaredName | None:
        """The name of the cluster or keyspace for which the file is."""
        if key not in entries:
            return None
        with self._checking(entries[key].line, key):
            name = _text(entries[key].value)
            if not is_valid_name(name) and (key, name) != ("keyspace", DEFAULT_KEYSPACE):
                raise ValueError(f"has the invalid name {quoted(name)}: {NAME_RULE}")
            return DeclaredName(name, entries[key].line)
        return None

    def _mapping(self, parent: _Entry, subject: str, keys: Collection[str] | None = None) -> dict[str, _Entry]:
        """The valid entries, with those that `<<` merges in. Without `keys`, any name is valid."""
        if not isinstance(parent.value, MappingNode):
            self.problems.append((parent.line, f"{subject} must be a mapping of `key: value`, or {{}} for none"))
            return {}
        own: dict[str, _Entry] = {}
        merged: dict[str, _Entry] = {}
        for key, value in parent.value.value:
            with self._checking(_line(key)):
                if key.tag == _TAG + "merge":
                    for source in value.value if isinstance(value, SequenceNode) else [value]:
                        if source.end_mark.index > key.start_mark.index > source.start_mark.index:
                            raise ValueError("`<<` cannot merge a mapping into itself")
                        merged = self._mapping(_Entry(_line(key), source), "the value of `<<`", keys) | merged
                    continue
                if keys is _TOP_LEVEL_KEYS and isinstance(key, ScalarNode) and key.value.startswith(_EXTENSION):
                    continue
                name = _key_text(key, subject, keys)
                if name in own:
                    raise ValueError(f"{quoted(name)} is already defined in line {own[name].line}")
                own[name] = _Entry(_line(key), value)
        return merged | own

    def _options(self, parent: _Entry, subject: str, keys: Collection[str]) -> dict[str, _Entry]:
        """As `_mapping`, for a user or keyspace, whose name alone is enough."""
        return {} if _is_null(parent.value) else self._mapping(parent, subject, keys)

    # Settings.

    def _keyspaces(self, section: _Entry) -> dict[str, DeclaredSettings]:
        keyspaces = {}
        for name, entry in self._mapping(section, "keyspaces").items():
            if not is_valid_name(name):
                self.problems.append((entry.line, f"invalid name {quoted(name)}: {NAME_RULE}"))
            declared = self._settings(self._options(entry, f"keyspace {quoted(name)}", _FLAGS))
            keyspaces[name] = declared._replace(line=entry.line)
        return keyspaces

    def _settings(self, entries: dict[str, _Entry]) -> DeclaredSettings:
        values: dict[str, Any] = {}
        for key, entry in entries.items():
            with self._checking(entry.line, key):
                parsed = self._setting(key, entry, entries)
                if error := settings_error(with_changes(Settings(), KeyspaceSettings(**parsed))):
                    raise ValueError(f"is invalid: {error}")
                values |= parsed
        has_retention = "retention_seconds" in values
        is_bare = has_retention and MODE not in entries and is_bare_retention(_text(entries[RETENTION].value))
        if is_bare and (hours := values["retention_seconds"] // 3600) >= UNLIKELY_HOURS:
            text = f"{RETENTION}: {hours} means hours. For revisions, add `{MODE}: revision`."
            self._warnings.append((entries[RETENTION].line, text))
        return DeclaredSettings(KeyspaceSettings(**values), {key: item.line for key, item in entries.items()}, is_bare)

    def _setting(self, key: str, entry: _Entry, siblings: dict[str, _Entry]) -> dict[str, Any]:
        """The fields of KeyspaceSettings that a key sets. Raises ValueError."""
        if key in IDENTITY_FIELDS:
            return {IDENTITY_FIELDS[key]: self._identities(key, entry)}
        text = _text(entry.value)
        if warning := value_warning(key, text):
            self._warnings.append((entry.line, f"{key}: {warning}"))
        if key in NUMBERS:
            field, parse = NUMBERS[key]
            return {field: parse(text)}
        if key == RETENTION:
            mode = siblings[MODE].value.value if MODE in siblings else _FLAGS[MODE].default
            if mode not in _FLAGS[MODE].values:
                return {}  # The problem is in the mode's line.
            seconds, revisions = parse_retention(mode, text)
            return {"retention_seconds": seconds, "retention_revisions": revisions}
        if text not in _FLAGS[MODE].values:
            raise ValueError(f"must be periodic or revision, not {quoted(text)}")
        if RETENTION not in siblings:
            raise ValueError(f"needs {RETENTION}")
        return {}

    def _identities(self, key: str, entry: _Entry) -> tuple[str, ...]:
        names = [name for text in _texts(entry.value) for name in parse_value(_FLAGS[key].kind, text)]
        if key == "authority":
            names = [name.strip().lower() for name in names]
        else:
            self._warnings += [(entry.line, text.removeprefix("Warning: ")) for text in name_warnings(names)]
        return tuple(dict.fromkeys(names))

    # Users and roles.

    def _users(self, section: _Entry) -> dict[str, DeclaredUser]:
        users = {}
        for name, entry in self._mapping(section, "users").items():
            options = self._options(entry, f"user {quoted(name)}", _USER_KEYS)
            roles = None
            if "roles" in options:
                with self._checking(options["roles"].line, "roles"):
                    roles = frozenset(_texts(options["roles"].value))
            user = DeclaredUser(
                entry.line, roles, self._switch(options, "pattern"), self._switch(options, "no-password")
            )
            if error := _user_error(name, user, has_pattern_key="pattern" in options):
                self.problems.append((entry.line, error))
            users[name] = user
        return users

    def _roles(self, section: _Entry) -> dict[str, DeclaredRole]:
        roles = {}
        for name, entry in self._mapping(section, "roles").items():
            if name == ROOT:
                self.problems.append((entry.line, "the role root always has full access, and cannot be declared"))
            elif not isinstance(entry.value, SequenceNode):
                self.problems.append((entry.line, f"role {quoted(name)} must be a list of permissions, or [] for none"))
            else:
                roles[name] = self._role(entry.value, entry.line)
        return roles

    def _role(self, node: SequenceNode, line: int) -> DeclaredRole:
        permissions: dict[Scope, Access] = {}
        lines = {}
        for item in node.value:
            known_problems = len(self.problems)
            entries = self._mapping(_Entry(_line(item), item), "a permission", _PERMISSION_KEYS)
            switches = {key for key in ("prefix", "from-key", "per-user") if self._switch(entries, key)}
            if len(self.problems) > known_problems:
                continue
            with self._checking(_line(item), "a permission"):
                scope, access = _permission(entries, switches)
                permissions[scope] = union(permissions.get(scope), access)
                lines[scope] = _line(item)
                self._warnings += [(_line(item), text) for text in _slips(scope, entries, switches)]
        return DeclaredRole(permissions, lines, line)

    def _switch(self, entries: dict[str, _Entry], key: str) -> bool | None:
        if key not in entries:
            return None
        with self._checking(entries[key].line, key):
            text = _text(entries[key].value)
            if (value := yaml.SafeLoader.bool_values.get(text.lower())) is not None:
                return bool(value)
            try:
                return bool(parse_value(BOOL, text))
            except ValueError:
                raise ValueError(f"must be true or false, not {quoted(text)}") from None
        return None


def _user_error(name: str, user: DeclaredUser, *, has_pattern_key: bool) -> str | None:
    if not user.is_pattern:
        is_unclear = name.endswith("*") and not has_pattern_key
        return f"{quoted(name)} looks like a pattern: add `pattern: true`, or false" if is_unclear else None
    if user.no_password is False:
        return "a pattern has no password"
    if ROOT in (user.roles or ()):
        return "a pattern cannot have the root role"
    return pattern_error(name)


def _permission(entries: dict[str, _Entry], switches: set[str]) -> tuple[Scope, Access]:
    """The keys are selected as by `role grant-permission`. Raises ValueError."""
    kinds = [kind for kind in _ACCESS_KEYS if kind in entries]
    if len(kinds) != 1:
        raise ValueError("needs exactly one of read, write and readwrite")
    if len(switches - {"per-user"}) + ("end" in entries) > 1:
        raise ValueError("takes only one of prefix, from-key and end")
    key = _bytes(entries[kinds[0]].value)
    if "from-key" in switches or ("prefix" in switches and not key):
        key = key or b"\0"
        end = FROM_KEY
    elif "prefix" in switches:
        end = end_of_prefix(key)
    else:
        end = _bytes(entries["end"].value) if "end" in entries else b""
    if "per-user" in switches and (error := template_error(key, end)):
        raise ValueError(f"is invalid: {error}")
    return Scope(key, end, "per-user" in switches), cast(Access, kinds[0])


def _slips(scope: Scope, entries: dict[str, _Entry], switches: set[str]) -> Iterator[str]:
    """Warnings about a valid permission that probably selects other keys than its author meant."""
    if USER_VARIABLE in scope.key and "per-user" not in entries:
        yield "without `per-user: true`, {user} is literal text"
    if scope.key.endswith(b"*"):
        yield "`*` is literal text. For all keys that begin with the text before it, remove it and use `prefix: true`"
    if "prefix" in switches and (scope.key, scope.range_end) == (b"\0", FROM_KEY):
        yield "an empty prefix selects all keys. If that is intended, use `from-key: true`"


def _line(node: Node) -> int:
    return int(node.start_mark.line) + 1


def _is_null(node: Node) -> bool:
    return bool(node.tag == _TAG + "null")


def _key_text(key: Node, subject: str, keys: Collection[str] | None) -> str:
    if not isinstance(key, ScalarNode) or not key.value:
        raise ValueError(f"{subject} has a key that is not a name")
    name: str = key.value
    if keys is None or name in keys:
        return name
    similar = difflib.get_close_matches(name, keys, n=1)
    hint = f"did you mean {similar[0]}?" if similar else f"{subject} takes {', '.join(keys)}"
    raise ValueError(f"unknown key {quoted(name)}: {_HINTS.get(name, hint)}")


def _text(node: Node) -> str:
    if not isinstance(node, ScalarNode):
        raise ValueError("must be a single value; quote it if it contains braces or brackets")
    if _is_null(node):
        raise ValueError("has no value")
    if not node.tag.startswith(_TAG) or node.tag == _TAG + "binary":
        raise ValueError(f"cannot have the tag {node.tag.replace(_TAG, '!!')}")
    return str(node.value)


def _texts(node: Node) -> list[str]:
    """A list, or a single value."""
    if _is_null(node) or isinstance(node, MappingNode):
        raise ValueError("must be a list, or [] for none")
    return [_text(item) for item in (node.value if isinstance(node, SequenceNode) else [node])]


def _bytes(node: Node) -> bytes:
    if isinstance(node, ScalarNode) and node.tag == _TAG + "binary":
        return base64.b64decode("".join(node.value.split()), validate=True)
    return _text(node).encode()
