"""Converts binary keys and names to printable text for the audit log and for commands, and back.

No byte is lost or rejected: `unescape(escape(data))` is `data`. Control characters are escaped, so that a key cannot
forge a line or control a terminal.
"""

import re
from typing import Final

_ESCAPE: Final = re.compile(rb'\\(?:x([0-9a-fA-F]{2})|([\\"nrt]))')
_LETTERS: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t"}


class _Escapes(dict[int, str]):
    """A table for `str.translate`, which is ten times as fast as a loop over a binary key."""

    def __missing__(self, code: int) -> str:
        text = chr(code)
        if not text.isprintable():
            text = "".join([f"\\x{byte:02x}" for byte in text.encode("utf-8", "surrogateescape")])
        if code < 0x10000:  # which bounds the table
            self[code] = text
        return text


_ESCAPES: Final = _Escapes()


def escape(data: bytes) -> str:
    r"""Returns bytes as text. Printable UTF-8 stays, a backslash is doubled, and any other byte becomes `\xNN`."""
    return printable(data.decode("utf-8", "surrogateescape").replace("\\", "\\\\"))


def quote(escaped: str) -> str:
    """Returns the result of `escape` in double quotes, as commands print a key or value."""
    return '"' + escaped.replace('"', '\\"') + '"'


def printable(text: str) -> str:
    """Escapes the characters that a terminal would interpret or hide. The result of `escape` is unchanged."""
    return text if text.isprintable() else text.translate(_ESCAPES)


def unescape(text: str) -> bytes:
    r"""Reverses `escape`, and also reads `\"`, `\n`, `\r` and `\t`."""
    data = text.encode("utf-8", "surrogateescape")
    if b"\\" not in data:
        return data
    return _ESCAPE.sub(
        lambda match: bytes.fromhex(match[1].decode()) if match[1] else _LETTERS.get(match[2], match[2]), data
    )
