"""Reads PEM text in the layouts that Go accepts or that editors produce, and OpenSSL rejects."""

from __future__ import annotations

import binascii
import codecs
import json
import re
import warnings
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from cryptography import x509

_JOINED_END: Final = re.compile(rb"(-----END [A-Z0-9 ]+-----)[ \t]*+(?!\n)")
_BLOCK: Final = re.compile(rb"^-----BEGIN ([A-Z0-9 ]+)-----([A-Za-z0-9+/=\s]*+)-----END \1-----", re.MULTILINE)
"""It begins a line, so that a CA that is commented out stays untrusted."""


def normalize(data: bytes) -> bytes:
    """The text with its blocks in the strict layout of RFC 7468. Damaged and encrypted ones stay as they are."""
    # Windows PowerShell redirects output as UTF-16. Decoding a file with mixed encodings would lose blocks.
    if b"-----BEGIN" not in data:
        data = data.decode(json.detect_encoding(data), errors="replace").encode()
    data = b"\n".join(data.replace(codecs.BOM_UTF8, b"").splitlines())
    return _BLOCK.sub(_rewrap, _JOINED_END.sub(rb"\1\n", data))


def _rewrap(block: re.Match[bytes]) -> bytes:
    lines = re.findall(rb".{1,64}", b"".join(block[2].split()))
    return b"\n".join((b"-----BEGIN %s-----" % block[1], *lines, b"-----END %s-----" % block[1]))


def certificates_in(data: bytes) -> list[bytes]:
    """The DER of each certificate, and at least one. Raises ValueError."""
    bodies = [body for label, body in _BLOCK.findall(normalize(data)) if label.endswith(b"CERTIFICATE")]
    if not bodies:  # The library also reads indented blocks, and those with headers.
        from cryptography import x509
        from cryptography.hazmat.primitives.serialization import Encoding

        try:
            return [each.public_bytes(Encoding.DER) for each in x509.load_pem_x509_certificates(data)]
        except ValueError, x509.InvalidVersion:
            raise ValueError("there is no certificate in it (PEM)") from None
    return list(map(binascii.a2b_base64, bodies))


def load_x509(der: bytes) -> x509.Certificate:
    """Raises ValueError and the library's errors."""
    from cryptography import x509  # a large import

    # Go and OpenSSL accept the serial number 0, which kubeadm's CAs have had. `catch_warnings` is not thread-safe.
    warnings.filterwarnings("ignore", "Parsed a (negative )?serial number")
    return x509.load_der_x509_certificate(der)


def leaf_in(data: bytes) -> bytes:
    """The DER of the first certificate of a PEM file. Raises ValueError."""
    unindented = b"\n".join(map(bytes.strip, normalize(data).splitlines()))  # Otherwise a later CA could come first.
    return certificates_in(unindented)[0]


def load_leaf(data: bytes) -> x509.Certificate:
    """The first certificate of a PEM file. Raises as `load_x509`."""
    return load_x509(leaf_in(data))
