"""Quotes strings like Go's strconv.Quote, for output and errors that match etcd's."""

from typing import Final

_ESCAPE_LETTERS: Final = dict(zip("\a\b\f\n\r\t\v", "abfnrtv", strict=True))

_SURROGATE_ESCAPES: Final = range(0xDC80, 0xDD00)
"""These stand for the bytes that are not UTF-8."""

_CACHED_CODES: Final = 0x800
"""Binary data rarely has a longer sequence than two bytes that is valid UTF-8."""


class _Escapes(dict[int, str]):
    """The table for `str.translate`. It is filled on demand, and holds only the common characters."""

    def __missing__(self, code: int) -> str:
        escaped = _escaped(chr(code))
        if code < _CACHED_CODES or code in _SURROGATE_ESCAPES:
            self[code] = escaped
        return escaped


_ESCAPES: Final = _Escapes()


def quoted(text: str | bytes) -> str:
    """A Go string literal, with unprintable characters escaped and non-UTF-8 bytes written as `\\xff`.

    Text such as JSON or YAML needs only the replacements, which are much faster than the table.
    """
    if isinstance(text, bytes):
        text = text.decode("utf-8", "surrogateescape")
    text = text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
    if not text.isprintable():
        text = text.translate(_ESCAPES)
    return f'"{text}"'


def _escaped(character: str) -> str:
    code = ord(character)
    if character in _ESCAPE_LETTERS:
        return "\\" + _ESCAPE_LETTERS[character]
    if code in _SURROGATE_ESCAPES:
        return f"\\x{code - 0xDC00:02x}"
    if character.isprintable():
        return character
    if code < 0x80:
        return f"\\x{code:02x}"
    return f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"
