"""Reads a member's YAML configuration file (S8, S9). Keys are flag names, except in the sections of `file_keys`.

Durations are integer nanoseconds or strings as on the command line. Lists are YAML lists or comma-separated strings.
Keys are case-insensitive.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from decimal import Decimal
from typing import Final

from kvorum.base.cli.redaction import without_value
from kvorum.base.cli.security_settings import is_empty
from kvorum.base.net.urls import quote
from kvorum.base.runtime.exit import StartFailed
from kvorum.node.flags.checks import CheckFailed
from kvorum.node.flags.document import ConfigSyntaxError, Scalar, Section, Sequence, Value
from kvorum.node.flags.file_keys import KEYS, Keys, is_sensitive_key, suggest_key
from kvorum.node.flags.legacy import LEGACY_FLAGS
from kvorum.node.flags.startup_log import DeferredLog, warning
from kvorum.node.flags.table import IGNORED, SETTINGS
from kvorum.node.flags.values import READERS, ValueKind, size_hint

_OFF_IF_FALSE: Final = ("proxy", "enable-v2")
"""Any spelling of false leaves these off. YAML 1.1 tools rewrite `proxy: off` as `proxy: false`."""

_BOOLEANS: Final = {
    **dict.fromkeys(("y", "yes", "true", "on"), "true"),
    **dict.fromkeys(("n", "no", "false", "off"), "false"),
}
_NUMBERS: Final = frozenset((ValueKind.INT, ValueKind.UINT, ValueKind.UINT32))
_FLOAT: Final = re.compile(r"[+-]?[0-9]{1,20}(\.[0-9]{0,20})?([eE]\+?[0-9]{1,2})?")


def read_config_file(
    path: str, read_file: Callable[[str], bytes], on_empty: Callable[[str, str], None] = lambda _name, _key: None
) -> tuple[dict[str, object], list[DeferredLog]]:
    """Values by setting, and what to log about keys that are ignored.

    `on_empty` gets the name and the key of each setting or section without a value.

    Raises CheckFailed for a file that cannot be read, a value of the wrong type, or a key that must not be ignored;
    StartFailed for a URL.
    """
    return read_settings(path, read_document(path, read_file), on_empty)


def read_document(path: str, read_file: Callable[[str], bytes]) -> Section | None:
    """The first half of `read_config_file`. Raises CheckFailed."""
    from kvorum.node.flags.yaml_text import read_yaml  # lazy: slow to import and rarely needed

    try:
        document = read_yaml(read_file(path))
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        raise CheckFailed(f"open {path}: {reason}") from None
    except ConfigSyntaxError as error:
        raise CheckFailed(f"error converting YAML to JSON: yaml: {error}") from None
    if document is not None and not isinstance(document, Section):
        raise CheckFailed(f"error unmarshaling JSON: {path} is not a map of settings")
    return document


def read_settings(
    path: str, document: Section | None, on_empty: Callable[[str, str], None] = lambda _name, _key: None
) -> tuple[dict[str, object], list[DeferredLog]]:
    """The second half of `read_config_file`."""
    flags: dict[str, object] = {}
    log_records: list[DeferredLog] = []
    empty: dict[str, str] = {}
    for key, name, value in _flatten_settings(document, KEYS):
        key = without_value(key)  # `{name=value}` is a key without a value in YAML
        fields = {"path": path, "key": key}
        if name is None:
            if _is_truthy(value):
                _check_unknown_key(key)
            log_records.append(warning("unknown key in the configuration file is ignored", **fields))
            continue
        if value is None or value == Scalar("", quoted=True):
            empty[name] = key
            continue
        if name in _OFF_IF_FALSE and not _is_truthy(value):
            continue
        if name in flags:
            if is_sensitive_key(key):
                raise CheckFailed(f"{key} is set more than once in the configuration file")
            log_records.append(warning("duplicate key in the configuration file; using the last value", **fields))
        flags[name] = _parse_setting(key, name, value)
        if is_empty(flags[name]):
            empty[name] = key
    for name, key in empty.items():
        if is_empty(flags.get(name, "")):  # a duplicate key may have a value
            on_empty(name, key)
    if not flags:
        text = "the configuration file has no settings; starting a default member without TLS"
        log_records.append(warning(text, path=path))
    # Unlike the command line, the file may omit the advertised client URLs, and a validity of 0 means the default.
    flags.setdefault("advertise-client-urls", ())
    if flags.get("self-signed-cert-validity") == 0:
        del flags["self-signed-cert-validity"]
    return flags, log_records


def setting_texts(document: Value) -> dict[str, str]:
    """The settings of a file that `read_config_file` accepts, with their values in command-line syntax."""
    assert document is None or isinstance(document, Section)
    return {
        name: _to_flag_text((SETTINGS.get(name) or LEGACY_FLAGS[name]).kind, value)
        for _, name, value in _flatten_settings(document, KEYS)
        if name is not None and value is not None
    }


def _flatten_settings(section: Section | None, keys: Keys, prefix: str = "") -> Iterator[tuple[str, str | None, Value]]:
    """Each setting as (key with its sections, name in the table or None, value); also each empty section."""
    for key, value in section.settings if section is not None else ():
        entry = keys.get(key.casefold())
        if not isinstance(entry, Mapping):
            yield prefix + key, entry, value
        elif value is None or (isinstance(value, Section) and not value.settings):
            yield prefix + key, key.casefold(), None
        elif isinstance(value, Section):
            yield from _flatten_settings(value, entry, f"{prefix}{key}.")
        else:
            raise CheckFailed(f"error unmarshaling JSON: {prefix}{key} must be a map")


def _is_truthy(value: Value) -> bool:
    """Whether the value contains anything other than empty or false values."""
    if isinstance(value, Section):
        return any(_is_truthy(inner) for _, inner in value.settings)
    if isinstance(value, Sequence):
        return any(map(_is_truthy, value.items))
    return value is not None and value.text != "" and _BOOLEANS.get(value.text.lower()) != "false"


def _check_unknown_key(key: str) -> None:
    suggestion = suggest_key(key)
    if key.casefold() not in IGNORED and (suggestion or is_sensitive_key(key)):
        hint = f"; did you mean {suggestion}?" if suggestion else ""
        raise CheckFailed(
            f"unknown key {key} in the configuration file, which may affect access control or cluster bootstrap{hint}"
        )


def _parse_setting(key: str, name: str, value: Value) -> object:
    kind = (SETTINGS.get(name) or LEGACY_FLAGS[name]).kind
    try:
        return READERS[kind](_to_flag_text(kind, value))
    except ValueError as error:
        if kind is ValueKind.URLS:
            raise StartFailed(f"unexpected error setting up {name}: {error}", bare=True) from None
        if kind is ValueKind.GATES:
            raise CheckFailed(str(error)) from None
        hint = size_hint(name, value.text) if isinstance(value, Scalar) else ""
        raise CheckFailed(
            f"error unmarshaling JSON: {_describe_value(value)} for {key} is not a value of type {kind.value}{hint}"
        ) from None


def _describe_value(value: Value) -> str:
    if isinstance(value, Scalar):
        return quote(value.text)
    return "a list" if isinstance(value, Sequence) else "a map"


def _to_flag_text(kind: ValueKind, value: Value) -> str:
    """Converts a value to command-line syntax. Raises ValueError if its type does not fit the setting."""
    if isinstance(value, Scalar):
        if kind is ValueKind.BOOL:
            return "" if value.quoted else _BOOLEANS.get(value.text.lower(), "")
        return value.text if value.quoted else _normalize_number(kind, value.text)
    if isinstance(value, Sequence) and kind in (ValueKind.STRINGS, ValueKind.URLS):
        return ",".join(_to_flag_text(ValueKind.STRING, item) for item in value.items)
    if isinstance(value, Section) and kind is ValueKind.GATES:
        return ",".join(f"{name}={_to_flag_text(ValueKind.BOOL, state)}" for name, state in value.settings)
    raise ValueError(f"{kind.value} cannot be {_describe_value(value)}")


def _normalize_number(kind: ValueKind, text: str) -> str:
    """Converts YAML numbers such as `8_000` or `8e9`. Durations are in nanoseconds."""
    if kind not in _NUMBERS and kind is not ValueKind.DURATION:
        return text
    plain = text.replace("_", "")
    if _FLOAT.fullmatch(plain) and not plain.lstrip("+-").isdigit():
        number = Decimal(plain)
        plain = str(int(number)) if number == int(number) else text
    return f"{plain}ns" if kind is ValueKind.DURATION and plain.lstrip("+-").isdigit() else plain
