"""Keys and names as printable text, from which the bytes can be recovered."""

import re
from typing import Final

_UNUSUAL: Final = re.compile(r"[^ -\[\]-~]+")
_ESCAPE: Final = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|\\)")


def escape(data: bytes) -> str:
    r"""Printable UTF-8 stays, a backslash is doubled, and any other byte becomes `\xNN`."""
    text = data.decode("utf-8", "surrogateescape")
    return text if text.isprintable() and "\\" not in text else _UNUSUAL.sub(_escape_run, text)


def _escape_run(match: re.Match[str]) -> str:
    return printable(match[0].replace("\\", "\\\\"))


def printable(text: str) -> str:
    """Escapes the characters that a terminal would interpret or hide. The result of `escape` is unchanged."""
    if text.isprintable():
        return text
    return "".join(
        [
            char if char.isprintable() else "\\x" + char.encode("utf-8", "surrogateescape").hex(" ").replace(" ", "\\x")
            for char in text
        ]
    )


def unescape(text: str) -> bytes:
    data = text.encode("utf-8", "surrogateescape")
    if b"\\" not in data:
        return data
    return _ESCAPE.sub(lambda match: bytes.fromhex(match[1].decode()) if match[1] else b"\\", data)
