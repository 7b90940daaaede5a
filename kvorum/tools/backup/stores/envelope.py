"""Wraps each object of a backup in an *envelope*, which compresses, checksums and optionally encrypts it.

The checksum and the encryption also cover the object's name. Reading rejects a truncated, altered or renamed object
with DamagedObject, and a newer envelope format with BackupError. It raises WrongKey if the object's key is missing, or
if keys are set and the object is not encrypted. Writing rejects data above MAX_DATA_BYTES.

Every format begins with the magic and its number, and ends with the checksum. The checksum needs no key and is checked
first, so that damage is never reported as a wrong key or a newer format. docs/internals/backup.md has the
layout.
"""

from __future__ import annotations

import hmac
import os
import struct
import zlib
from importlib import import_module
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from kvorum.base.runtime.exit import missing_package_message
from kvorum.tools.backup.interfaces import BackupError, DamagedObject, WrongKey
from kvorum.tools.backup.stores.keys import Keys

MAGIC: Final = b"KVBK"
FORMAT: Final = 1
# Twice the largest revision. Even incompressible data then stays below the 2 GiB that AES-GCM takes in one call.
MAX_DATA_BYTES: Final = 2000 << 20
MAX_SEALED_BYTES: Final = (1 << 31) - 1

_UNENCRYPTED: Final = 0
_AES_256_GCM: Final = 1
_HEADER: Final = struct.Struct(">4sBB")  # magic, format, cipher
_CHECKSUM: Final = struct.Struct(">I")
_KEY_ID_BYTES: Final = 8
_SALT_BYTES: Final = 32
_NONCE: Final = bytes(12)  # each subkey encrypts once
_COMPRESSION_LEVEL: Final = 1


def require_compression() -> None:
    """Raises BackupError if this build of Python lacks zstd.

    Only the functions that use that module import it, because the installer and the restore of a snapshot load this
    one, and must work without it.
    """
    try:
        import_module("compression.zstd")
    except ImportError:
        raise BackupError(missing_package_message("_zstd")) from None


def seal(name: str, data: bytes, keys: Keys | None) -> bytes:
    """Returns the bytes to store under `name`. With keys, they differ from call to call."""
    if len(data) > MAX_DATA_BYTES:
        raise BackupError(f"the backup's object {name} would be larger than {MAX_DATA_BYTES >> 20} MiB")
    body = _compress(data)
    if keys is None:
        header = _HEADER.pack(MAGIC, FORMAT, _UNENCRYPTED)
    else:
        secret = keys.secrets[0]
        salt = os.urandom(_SALT_BYTES)
        header = _HEADER.pack(MAGIC, FORMAT, _AES_256_GCM) + key_id_of(secret) + salt
        body = _cipher(secret, salt).encrypt(_NONCE, body, header + name.encode())
    return b"".join((header, body, _checksum(name, header, body)))


def unseal(name: str, sealed: bytes, keys: Keys | None) -> bytes:
    """Returns the data. Raises DamagedObject, WrongKey, or BackupError for a newer format."""
    if len(sealed) < _HEADER.size + _CHECKSUM.size:
        raise DamagedObject(name, f"it is truncated to {len(sealed)} bytes")
    magic, format_number, cipher = _HEADER.unpack_from(sealed)
    if magic != MAGIC:
        raise DamagedObject(name, "it does not begin like an object of a kvorum backup")
    content = memoryview(sealed)[: -_CHECKSUM.size]
    if _checksum(name, content) != sealed[-_CHECKSUM.size :]:
        raise DamagedObject(name, "checksum mismatch; it was truncated, altered or renamed")
    if format_number > FORMAT:
        raise BackupError(
            f"the backup's object {name} has envelope format {format_number}, "
            f"and this version reads up to {FORMAT}: upgrade kvorum"
        )
    if format_number != FORMAT or cipher not in (_UNENCRYPTED, _AES_256_GCM):
        raise DamagedObject(name, "its header is invalid")
    if cipher == _AES_256_GCM:
        return _decompress(name, _decrypt(name, content, keys))
    if keys is not None:
        # Otherwise anyone who can write to the store could replace an object.
        raise WrongKey(
            f"the backup's object {name} is not encrypted, but --encryption-key-file is set: "
            "the backup was made without a key, or the object was replaced"
        )
    return _decompress(name, content[_HEADER.size :])


def _decrypt(name: str, content: memoryview, keys: Keys | None) -> bytes:
    if keys is None:
        raise WrongKey(f"the backup's object {name} is encrypted: set --encryption-key-file")
    salt_offset = _HEADER.size + _KEY_ID_BYTES
    body_offset = salt_offset + _SALT_BYTES
    if len(content) < body_offset:
        raise DamagedObject(name, "its header is invalid")
    header = bytes(content[:body_offset])
    key_id = header[_HEADER.size : salt_offset]
    secret = next((secret for secret in keys.secrets if key_id_of(secret) == key_id), None)
    if secret is None:
        raise WrongKey(
            f"wrong encryption key: the backup's object {name} needs the key with ID {key_id.hex()}, "
            "which is not in --encryption-key-file"
        )
    try:
        return _cipher(secret, header[salt_offset:]).decrypt(_NONCE, content[body_offset:], header + name.encode())
    except InvalidTag:
        raise DamagedObject(name, "authentication failed; it was altered or renamed") from None


def _compress(data: bytes) -> bytes:
    from compression import zstd

    options: dict[int, int] = {
        zstd.CompressionParameter.compression_level: _COMPRESSION_LEVEL,
        zstd.CompressionParameter.checksum_flag: 1,
    }
    return zstd.compress(data, options=options)


def _decompress(name: str, frame: bytes | memoryview) -> bytes:
    """Returns the data of exactly one frame, which must state its size. Raises DamagedObject."""
    from compression import zstd

    try:
        size_bytes = zstd.get_frame_info(frame).decompressed_size
        if size_bytes is None or size_bytes > MAX_DATA_BYTES:
            raise DamagedObject(name, f"its size is unknown or over {MAX_DATA_BYTES >> 20} MiB")
        if zstd.get_frame_size(frame) != len(frame):
            raise DamagedObject(name, "it has bytes after its compressed data")
        decompressor = zstd.ZstdDecompressor()
        data = decompressor.decompress(frame, max_length=size_bytes + 1)
        if not decompressor.eof:
            raise DamagedObject(name, "its compressed data exceeds the stated size")
        return data
    except zstd.ZstdError as error:
        raise DamagedObject(name, str(error)) from None


def key_id_of(secret: bytes) -> bytes:
    return hmac.digest(secret, b"kvorum backup key id", "sha256")[:_KEY_ID_BYTES]


def _cipher(secret: bytes, salt: bytes) -> AESGCM:
    return AESGCM(hmac.digest(secret, b"kvorum backup object key" + salt, "sha256"))


def _checksum(name: str, *parts: bytes | memoryview) -> bytes:
    checksum = zlib.crc32(name.encode())
    for part in parts:
        checksum = zlib.crc32(part, checksum)
    return _CHECKSUM.pack(checksum)
