"""Splits the input lines of `kvorumctl txn` and `watch -i` into words."""

import re
from typing import Final

_WORD: Final = re.compile(r"""("(?:\\.|[^"\\])*"|'[^']*'|[^\s"'][^\s]*|["'])""", re.DOTALL)
_ESCAPE: Final = re.compile(r"\\(?:x([0-9a-fA-F]{2})|([0-7]{3})|u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8})|(.?))", re.DOTALL)
_NAMED_ESCAPES: Final = dict(zip('abfnrtv\\"', '\a\b\f\n\r\t\v\\"', strict=True))

BAD_QUOTES: Final = "invalid syntax"


def unquoted(text: str) -> str:
    """Decode the contents of a double-quoted string. Raises ValueError for an invalid escape.

    Non-UTF-8 bytes become surrogate escapes.
    """
    if "\\" not in text:
        return text
    parts: list[bytes] = []
    offset = 0
    for match in _ESCAPE.finditer(text):
        parts.append(text[offset : match.start()].encode("utf-8", "surrogateescape"))
        offset = match.end()
        parts.append(_decode_escape(match))
    parts.append(text[offset:].encode("utf-8", "surrogateescape"))
    return b"".join(parts).decode("utf-8", "surrogateescape")


def _decode_escape(match: re.Match[str]) -> bytes:
    hexadecimal, octal, short, long, other = match.groups()
    if hexadecimal:
        return bytes((int(hexadecimal, 16),))
    if octal:
        if int(octal, 8) > 255:
            raise ValueError(BAD_QUOTES)
        return bytes((int(octal, 8),))
    if short or long:
        code = int(short or long, 16)
        if code > 0x10FFFF or 0xD800 <= code < 0xE000:
            raise ValueError(BAD_QUOTES)
        return chr(code).encode()
    if other not in _NAMED_ESCAPES:
        raise ValueError(BAD_QUOTES)
    return _NAMED_ESCAPES[other].encode()


def split_words(line: str) -> list[str]:
    """Split a line into words: double-quoted with escapes, single-quoted verbatim, or separated by whitespace.

    Raises ValueError for an invalid escape. An unmatched opening quote is dropped.
    """
    tokens = []
    for word in _WORD.findall(line):
        if word[0] == '"' and len(word) > 1:
            tokens.append(unquoted(word[1:-1]))
        elif word[0] == "'" and len(word) > 1:
            tokens.append(word[1:-1])
        elif word not in ('"', "'"):
            tokens.append(word)
    return tokens
