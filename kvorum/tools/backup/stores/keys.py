"""Reads the file of `--encryption-key-file`, which has one key of 32 bytes per line, in base64 or hex.

The first key encrypts and all of them decrypt, which allows a rotation. `#` starts a comment. A file that is too large,
has no key or has an invalid line is rejected with BackupError.
"""

from __future__ import annotations

import base64
import json
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from kvorum.tools.backup.interfaces import BackupError

MAX_FILE_BYTES: Final = 1 << 20  # over 20,000 rotations
HOW_TO_GENERATE: Final = "generate one with `openssl rand -base64 32`"

_HEX_KEY: Final = re.compile(r"[0-9a-fA-F]{64}")
_BASE64_KEY: Final = re.compile(r"[A-Za-z0-9+/_-]{43}=?")


@dataclass(frozen=True, slots=True)
class Keys:
    """One or more keys of 32 bytes. The first encrypts."""

    secrets: tuple[bytes, ...] = field(repr=False)


def read_key_file(path: str) -> Keys:
    """Returns the file's keys. Raises BackupError, whose message never quotes the file's contents."""
    try:
        with Path(path).open("rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise BackupError(f"cannot read the encryption key file {path}: {error.strerror}") from None
    try:
        return parse_keys(content)
    except ValueError as error:
        raise BackupError(f"invalid encryption key file {path}: {error}") from None


def parse_keys(content: bytes) -> Keys:
    if len(content) > MAX_FILE_BYTES:
        raise ValueError(f"it is larger than {MAX_FILE_BYTES >> 20} MiB")
    try:
        text = content.decode(json.detect_encoding(content))
    except UnicodeDecodeError:
        raise ValueError(f"it is not UTF-8 text; write each key in base64, or {HOW_TO_GENERATE}") from None
    secrets = []
    for number, line in enumerate(text.splitlines(), 1):
        key = line.partition("#")[0].strip()
        if _HEX_KEY.fullmatch(key):
            secrets.append(bytes.fromhex(key))
        elif _BASE64_KEY.fullmatch(key):
            secrets.append(base64.urlsafe_b64decode(key[:43] + "="))  # accepts both alphabets
        elif key:
            raise ValueError(f"line {number} is not a key of 32 bytes in base64 or hex; {HOW_TO_GENERATE}")
    if not secrets:
        raise ValueError(f"it has no key; {HOW_TO_GENERATE}")
    return Keys(tuple(secrets))
