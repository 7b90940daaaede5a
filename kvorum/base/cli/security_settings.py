"""Recognizes the settings that protect less when they are empty, so that every command can warn about them."""

from typing import Final

from kvorum.base.cli.flags import ParsedFlags

EMPTY_SETTING: Final = "a security setting is empty, and has no effect"

_WORDS: Final = frozenset(
    {
        *("audit", "auth", "bcrypt", "ca", "cacert", "cert", "certificate", "cipher", "cors", "crl", "key"),
        *("namespace", "namespaces", "password", "secret", "security", "tls", "token", "user", "whitelist"),
    }
)


def is_security_setting(name: str) -> bool:
    return not _WORDS.isdisjoint(name.split("-"))


def is_empty(value: object) -> bool:
    """Whether a value is an empty text, or a list with nothing but empty texts."""
    return all(map(is_empty, value)) if isinstance(value, list | tuple) else value == ""


def empty_security_flags(flags: ParsedFlags) -> list[str]:
    return [f"--{name}" for name in sorted(flags.changed) if is_security_setting(name) and is_empty(flags[name])]
