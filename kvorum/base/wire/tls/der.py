"""Reads the fields of a certificate (RFC 5280, section 4.1) that `ssl` does not expose.

It verifies nothing, and is for certificates that OpenSSL has parsed. The X.509 library would add its import to every
start with TLS, and it rejects some certificates that Go and OpenSSL accept.
"""

from typing import Final, NamedTuple

_VERSION: Final = 0xA0
_EXTENSIONS: Final = 0xA3
_UTC_TIME: Final = 0x17


class Fields(NamedTuple):
    der: bytes
    serial: bytes
    issuer: bytes
    subject: bytes
    public_key: bytes
    not_after: str
    """In the basic format of ISO 8601."""
    extensions: dict[str, bytes]
    """By the hexadecimal encoding of the OID, the encoded value."""

    def extension(self, oid: str) -> bytes | None:
        """The contents of its value. Raises ValueError."""
        if oid not in self.extensions:
            return None
        (_, contents), *_ = elements(self.extensions[oid])
        return contents


def read_fields(der: bytes) -> Fields:
    """Raises ValueError."""
    signed = der
    for _level in range(2):
        (_, signed), *_ = elements(signed)
    serial, _, issuer, validity, subject, key, *rest = (item for item in elements(signed) if item[0] != _VERSION)
    _, (time_type, time) = elements(validity[1])
    digits = (("19" if time >= b"50" else "20") if time_type == _UTC_TIME else "") + time.decode()
    extensions = {}
    for _, sequence in elements(dict(rest).get(_EXTENSIONS, b"")):
        for _, extension in elements(sequence):
            (_, oid), *_, (_, value) = elements(extension)
            extensions[oid.hex()] = value
    return Fields(der, serial[1], issuer[1], subject[1], key[1], f"{digits[:8]}T{digits[8:]}", extensions)


def elements(der: bytes) -> list[tuple[int, bytes]]:
    """The tag and the contents of each consecutive element."""
    found, offset = [], 0
    while offset + 1 < len(der):
        start, end = contents_span(der, offset)
        found.append((der[offset], der[start:end]))
        offset = end
    return found


def contents_span(der: bytes, offset: int) -> tuple[int, int]:
    """The start and end of the contents of the element at `offset`."""
    start, length = offset + 2, der[offset + 1]
    if length & 0x80:
        start += length & 0x7F
        length = int.from_bytes(der[offset + 2 : start])
    return start, start + length
