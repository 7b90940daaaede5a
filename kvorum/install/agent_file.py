"""Reads the file of `kvorum install agent` into command lines of kvorumctl, whose own flag tables validate them."""

import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from kvorum.base.cli.commands import CommandFailed, parse_command_line
from kvorum.base.cli.flags import REPEATED, STRINGS, BadFlag, Flag, ParsedFlags
from kvorum.ctl.commands import ROOT
from kvorum.ctl.flags import GLOBAL_FLAGS
from kvorum.ctl.settings import env_variable, tls_of
from kvorum.node.flags.document import ConfigSyntaxError, Scalar, Section, Sequence, Value
from kvorum.node.flags.yaml_text import read_yaml

RENDER: Final = "render"
REGISTER: Final = "register"

_RUN_AS: Final = "run-as"
_CONNECTION_FLAGS: Final = tuple(flag for flag in GLOBAL_FLAGS if flag.name not in ("write-out", "hex"))
_ONE_SHOT_FLAGS: Final = ("once", "dry-run")
_ARGUMENTS: Final = {RENDER: ("prefixes",), REGISTER: ("service", "instance", "address")}
_PROGRAM: Final = "program"
_ENTRY_NAME: Final = re.compile(r"[A-Za-z0-9][\w-]{0,63}", re.ASCII)
_USER_NAME: Final = re.compile(r"\w[\w.@-]*", re.ASCII)


class Entry(NamedTuple):
    command: str
    name: str
    flag_words: list[str]
    argument_words: list[str]
    flags: ParsedFlags

    @property
    def templates(self) -> list[tuple[str, str]]:
        """Each template with its file."""
        pairs = self.flags["template"] if self.command == RENDER else ()
        return [pair.partition(":")[::2] for pair in pairs]

    @property
    def targets(self) -> list[str]:
        """The files or the directory that it replaces."""
        if self.command == RENDER and self.flags["to"]:
            return [self.flags["to"]]
        return [file for _, file in self.templates]


class AgentFile(NamedTuple):
    user: str
    variables: Mapping[str, str]
    """The connection's settings. They may have a password, so no command line shows them."""
    tls_files: list[str]
    entries: list[Entry]


def parse(data: bytes, path: str) -> AgentFile:
    """Raises CommandFailed, which names `path`."""
    try:
        return _agent_file(_fields(read_yaml(data), "the file"))
    except (ConfigSyntaxError, BadFlag) as error:
        raise CommandFailed(f"{path}: {error}") from None
    except CommandFailed as error:
        raise CommandFailed(f"{path}: {error.text}") from None


def _agent_file(fields: dict[str, Value]) -> AgentFile:
    _check_keys(fields, [_RUN_AS, *_ARGUMENTS, *(flag.name for flag in _CONNECTION_FLAGS)])
    user = _text(fields, _RUN_AS)
    if not _USER_NAME.fullmatch(user):
        raise BadFlag(f"{_RUN_AS} must be the name of a user")
    connection = parse_command_line(ROOT, [RENDER, *_flag_words(fields, _CONNECTION_FLAGS)]).flags
    tls_of(connection)
    for name in ("user", "keyspace-user"):
        has_password = ":" in connection[name] or (name == "user" and connection["password"])
        if connection[name] and not has_password:
            raise BadFlag(f"{name} is a login at the cluster, and needs a password: use NAME:PASSWORD")
    tls_files = [connection[name] for name in ("cacert", "cert", "key") if connection[name]]
    _check_absolute(tls_files)
    entries = [
        _named_entry(command, name, value)
        for command in _ARGUMENTS
        if command in fields
        for name, value in _fields(fields[command], command).items()
    ]
    if not entries:
        raise BadFlag(f"it needs an entry under {RENDER} or {REGISTER}")
    targets = [target for entry in entries for target in entry.targets]
    for target in targets:
        if targets.count(target) > 1:
            raise BadFlag(f"{target} is rendered twice")
    variables = {env_variable(flag): connection.texts[flag.name] for flag in _CONNECTION_FLAGS if flag.name in fields}
    return AgentFile(user, variables, tls_files, entries)


def _named_entry(command: str, name: str, value: Value) -> Entry:
    if not _ENTRY_NAME.fullmatch(name):
        raise BadFlag(f"{command}: {name!r} becomes part of a unit's name, so use letters, digits, - and _")
    try:
        return _entry(command, name, _fields(value, "an entry"))
    except BadFlag as error:
        raise BadFlag(f"{command}: {name}: {error}") from None


def _entry(command: str, name: str, fields: dict[str, Value]) -> Entry:
    table = parse_command_line(ROOT, [command]).command.flags
    flags = [flag for flag in table if flag.name not in _ONE_SHOT_FLAGS]
    optional_arguments = [_PROGRAM] if command == REGISTER else []
    _check_keys(fields, [*_ARGUMENTS[command], *optional_arguments, *(flag.name for flag in flags)])
    if command == RENDER:
        arguments = ["--", *_texts(fields, "prefixes")]
    else:
        arguments = [_text(fields, key) for key in _ARGUMENTS[command]]
        if any(word.startswith("-") for word in arguments):
            raise BadFlag("service, instance and address must not begin with -")
        if _PROGRAM in fields:
            if not isinstance(fields[_PROGRAM], Sequence):
                raise BadFlag(f"{_PROGRAM} must be a list of words, such as [app, --port=80]")
            arguments += ["--", *_texts(fields, _PROGRAM)]
    words = _flag_words(fields, flags)
    entry = Entry(command, name, words, arguments, parse_command_line(ROOT, [command, *words, *arguments]).flags)
    if command == RENDER:
        _check_paths(entry)
    return entry


def _check_paths(entry: Entry) -> None:
    if bool(entry.templates) == bool(entry.flags["to"]):
        raise BadFlag("it needs either `template` or `to`")
    if not all(source and file for source, file in entry.templates):
        raise BadFlag("template takes TEMPLATE:FILE, such as /etc/app.conf.j2:/etc/app.conf")
    sources = [source for source, _ in entry.templates]
    _check_absolute(filter(None, (*sources, *entry.targets, entry.flags["cache"])))


def _check_absolute(paths: Iterable[str]) -> None:
    for path in paths:
        if not path.startswith("/"):
            raise BadFlag(f"{path!r} must be an absolute path")


def _flag_words(fields: Mapping[str, Value], flags: Iterable[Flag]) -> list[str]:
    words = []
    for flag in flags:
        if flag.name in fields:
            texts = _texts(fields, flag.name) if flag.kind in (REPEATED, STRINGS) else [_text(fields, flag.name)]
            words += [f"--{flag.name}={text}" for text in texts]
    return words


def _fields(value: Value, subject: str) -> dict[str, Value]:
    match value:
        case Section(entries):
            fields: dict[str, Value] = {}
            for key, item in entries:
                if key in fields:
                    raise BadFlag(f"{key!r} appears twice")
                fields[key] = item
            return fields
    raise BadFlag(f"{subject} must be a mapping of names to values")


def _check_keys(fields: Mapping[str, Value], known: list[str]) -> None:
    for key in fields:
        if key not in known:
            raise BadFlag(f"unknown key {key!r}; the keys here are {', '.join(known)}")


def _text(fields: Mapping[str, Value], key: str) -> str:
    return _scalar(fields.get(key), key)


def _texts(fields: Mapping[str, Value], key: str) -> list[str]:
    """Returns a list's items, or a single value as one."""
    match fields.get(key):
        case Sequence(items) if items:
            return [_scalar(item, key) for item in items]
        case value:
            return [_scalar(value, key)]


def _scalar(value: Value, key: str) -> str:
    match value:
        case Scalar(text) if text.strip():
            if not text.replace("\n", "").replace("\t", "").isprintable():
                raise BadFlag(f"{key} has a character that is not printable, such as a no-break space")
            return str(text)
        case Scalar() | None:
            raise BadFlag(f"{key} needs a value")
    raise BadFlag(f"{key} takes text; put quotes around a value with a colon or brackets")
