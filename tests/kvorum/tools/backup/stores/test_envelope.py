"""The envelope of an object, and the key file."""

import base64
import os
import zlib
from compression import zstd

import pytest

from kvorum.tools.backup.interfaces import BackupError, DamagedObject
from kvorum.tools.backup.stores import envelope
from kvorum.tools.backup.stores.envelope import seal, unseal
from kvorum.tools.backup.stores.keys import Keys, read_key_file

OLD, NEW = bytes(range(32)), bytes(range(224, 256))
KEYS = Keys((OLD,))
DATA = b"the value of a key " * 10
OLD_TEXT, NEW_TEXT = base64.b64encode(OLD).decode(), base64.b64encode(NEW).decode()

with_and_without_keys = pytest.mark.parametrize("keys", [None, KEYS], ids=["plain", "encrypted"])


def with_checksum(name, content):
    return bytes(content) + zlib.crc32(name.encode() + content).to_bytes(4)


@with_and_without_keys
@pytest.mark.parametrize("data", [b"", DATA, os.urandom(300_000)], ids=["empty", "text", "random"])
def test_unseal_returns_the_data(keys, data):
    assert unseal("a/b", seal("a/b", data, keys), keys) == data


@pytest.mark.parametrize(
    ("keys", "sealed"),
    [
        (None, "4b56424b010028b52ffd240421000064617461a31d2d55e5d49354"),
        (
            KEYS,
            "4b56424b0101dda9236ea40e593b2da74b10a44bbc6a45916b81bb8063155de48772621efcd664e117fbcf65a278"
            "f248c6b08be1a33891b6766f06ef1905679c83ff31c78c476f8acb1e380342650f1f4a6adf",
        ),
    ],
    ids=["plain", "encrypted"],
)
def test_objects_of_format_1_stay_readable(keys, sealed):
    assert unseal("a/b", bytes.fromhex(sealed), keys) == b"data"


def test_encrypted_objects_are_compressed_and_never_repeat():
    first, second = seal("a", DATA * 100, KEYS), seal("a", DATA * 100, KEYS)
    assert len(first) < 200
    assert first[46:62] != second[46:62]
    assert b"value" not in first


@with_and_without_keys
def test_every_truncation_changed_byte_and_rename_is_reported_as_damage(keys):
    sealed = seal("a", DATA, keys)
    damaged = [sealed[:size] for size in range(len(sealed))] + [sealed + b"\0"]
    damaged += [sealed[:at] + bytes([sealed[at] ^ 2]) + sealed[at + 1 :] for at in range(len(sealed))]
    for name, candidate in [("b", sealed), *(("a", candidate) for candidate in damaged)]:
        with pytest.raises(DamagedObject):
            unseal(name, candidate, keys)


def test_encrypted_object_with_a_corrected_checksum_is_still_rejected():
    content = seal("a", DATA, KEYS)[:-4]
    with pytest.raises(DamagedObject, match="authentication failed"):
        unseal("b", with_checksum("b", content), KEYS)
    for at in range(len(content)):
        for candidate in (content[:at], content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]):
            with pytest.raises(BackupError):
                unseal("a", with_checksum("a", candidate), KEYS)


@pytest.mark.parametrize(
    ("written_with", "read_with", "message"),
    [(KEYS, None, "is encrypted: set --"), (KEYS, Keys((NEW,)), "wrong encryption key"), (None, KEYS, "not encrypted")],
)
def test_key_mistakes_are_not_reported_as_damage(written_with, read_with, message):
    with pytest.raises(BackupError, match=message) as raised:
        unseal("a", seal("a", DATA, written_with), read_with)
    assert not isinstance(raised.value, DamagedObject)


def test_first_key_encrypts_and_all_decrypt():
    rotated = Keys((NEW, OLD))
    assert unseal("a", seal("a", DATA, KEYS), rotated) == DATA
    assert unseal("a", seal("a", DATA, rotated), Keys((NEW,))) == DATA


def test_newer_format_requires_an_upgrade():
    with pytest.raises(BackupError, match=r"format 2.*upgrade kvorum"):
        unseal("a", with_checksum("a", b"KVBK\2 anything"), None)


@pytest.mark.parametrize(
    "change",
    [
        lambda frame: frame + b"x",
        lambda frame: frame + frame,
        lambda frame: frame[:-1],
        lambda frame: frame[:5] + bytes([frame[5] - 1]) + frame[6:],  # the stated size
        lambda frame: frame[:5] + bytes([frame[5] + 1]) + frame[6:],
        lambda frame: b"",
    ],
)
def test_object_must_hold_exactly_one_frame_of_its_stated_size(change):
    frame = zstd.compress(bytes(100))
    assert unseal("a", with_checksum("a", b"KVBK\1\0" + frame), None) == bytes(100)
    with pytest.raises(DamagedObject):
        unseal("a", with_checksum("a", b"KVBK\1\0" + change(frame)), None)


def test_size_limit_applies_in_both_directions(monkeypatch):
    sealed = seal("a", bytes(1001), None)
    monkeypatch.setattr(envelope, "MAX_DATA_BYTES", 1000)
    with pytest.raises(BackupError, match="would be larger"):
        seal("a", bytes(1001), None)
    without_size = zstd.compress(bytes(1001), options={zstd.CompressionParameter.content_size_flag: 0})
    for candidate in (sealed, with_checksum("a", b"KVBK\1\0" + without_size)):
        with pytest.raises(DamagedObject, match="its size is unknown or over"):
            unseal("a", candidate, None)


@pytest.mark.parametrize(
    "content",
    [
        f"{NEW_TEXT}\n{OLD_TEXT}".encode(),
        f"# 2026\r\n  {NEW_TEXT} # current\r\n\r\n{OLD.hex()}\r\n".encode("utf-8-sig"),
        f"{NEW_TEXT}\r\n{OLD_TEXT}\r\n".encode("utf-16"),
        base64.urlsafe_b64encode(NEW).rstrip(b"=") + b"\n" + OLD.hex().upper().encode(),
    ],
    ids=["no final newline", "notepad", "powershell", "other alphabets"],
)
def test_key_file_is_read_as_people_save_it(content, tmp_path):
    (tmp_path / "keys").write_bytes(content)
    keys = read_key_file(str(tmp_path / "keys"))
    assert keys.secrets == (NEW, OLD)
    assert repr(keys) == "Keys()"


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (None, "No such file"),
        (b"# nothing\n", "it has no key; generate one with"),
        (f"{OLD_TEXT}\nhunter2\n".encode(), "line 2 is not a key of 32 bytes"),
        (f"{OLD_TEXT}{NEW_TEXT}".encode(), "line 1 is not a key"),
        (NEW, "not UTF-8 text"),
        (bytes(2 << 20), "larger than 1 MiB"),
    ],
    ids=["missing", "empty", "password", "joined lines", "binary", "huge"],
)
def test_invalid_key_file_names_the_cause_and_no_key(content, message, tmp_path):
    if content is not None:
        (tmp_path / "keys").write_bytes(content)
    with pytest.raises(BackupError, match=message) as raised:
        read_key_file(str(tmp_path / "keys"))
    assert "hunter2" not in str(raised.value)
    assert OLD_TEXT not in str(raised.value)
