"""Lines of input cut into words, as `txn` and `watch -i` read them."""

import re
from typing import Final

_WORD: Final = re.compile(r"""("(?:\\.|[^"\\])*"|'[^']*'|[^\s"'][^\s]*|["'])""", re.DOTALL)
_ESCAPE: Final = re.compile(r"\\(?:x([0-9a-fA-F]{2})|([0-7]{3})|u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8})|(.?))", re.DOTALL)
_NAMED: Final = dict(zip('abfnrtv\\"', '\a\b\f\n\r\t\v\\"', strict=True))

BAD_QUOTES: Final = "invalid syntax"


def unquoted(text: str) -> str:
    """What stands between double quotes, its escapes read. Raises ValueError for one that there is not.

    A byte that is no UTF-8 becomes what `surrogateescape` makes of it.
    """
    if "\\" not in text:
        return text
    parts: list[bytes] = []
    place = 0
    for found in _ESCAPE.finditer(text):
        parts.append(text[place : found.start()].encode("utf-8", "surrogateescape"))
        place = found.end()
        parts.append(_escaped(found))
    parts.append(text[place:].encode("utf-8", "surrogateescape"))
    return b"".join(parts).decode("utf-8", "surrogateescape")


def _escaped(found: re.Match[str]) -> bytes:
    hexadecimal, octal, short, long, other = found.groups()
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
    if other not in _NAMED:
        raise ValueError(BAD_QUOTES)
    return _NAMED[other].encode()


def words(line: str) -> list[str]:
    """The words of a line: in double quotes with escapes, in single quotes as they are, or up to the next blank.

    Raises ValueError for an escape that there is not. An opening quote that never ends is left out.
    """
    found = []
    for word in _WORD.findall(line):
        if word[0] == '"' and len(word) > 1:
            found.append(unquoted(word[1:-1]))
        elif word[0] == "'" and len(word) > 1:
            found.append(word[1:-1])
        elif word not in ('"', "'"):
            found.append(word)
    return found
