"""Files of certificates, keys and revoked certificates: what is wrong with one is said, and by name."""

import ssl
from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import Encoding

from kvorum.wire.tls import UnusableFile, client_context, server_context
from kvorum.wire.tls.files import read_revoked_serials
from tests.node.raft.peers.certificates import Authority, Files


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ours"), "ours")


@pytest.fixture(scope="module")
def one(ours: Authority) -> Files:
    return ours.certificate("one")


@pytest.fixture(scope="module")
def two(ours: Authority) -> Files:
    return ours.certificate("two")


def encrypted(key: Path, form: serialization.PrivateFormat) -> bytes:
    secret = serialization.BestAvailableEncryption(b"secret")
    loaded = serialization.load_pem_private_key(key.read_bytes(), None)
    return loaded.private_bytes(serialization.Encoding.PEM, form, secret)


PAIRS: dict[str, tuple[Callable[[Files, Files], tuple[bytes, bytes]], str]] = {
    "another certificate's key": (
        lambda one, two: (one.certificate.read_bytes(), two.key.read_bytes()),
        "cannot use {key}: the private key does not match the certificate in {certificate}",
    ),
    "an encrypted key": (
        lambda one, _: (one.certificate.read_bytes(), encrypted(one.key, serialization.PrivateFormat.PKCS8)),
        "cannot use {key}: the private key is encrypted",
    ),
    "an encrypted key of the old form": (
        lambda one, _: (
            one.certificate.read_bytes(),
            encrypted(one.key, serialization.PrivateFormat.TraditionalOpenSSL),
        ),
        "cannot use {key}: the private key is encrypted",
    ),
    "an empty certificate": (
        lambda one, _: (b"", one.key.read_bytes()),
        "cannot use {certificate}: there is no certificate in it (PEM)",
    ),
    "an empty key": (
        lambda one, _: (one.certificate.read_bytes(), b""),
        "cannot use {key}: there is no private key in it (PEM)",
    ),
    "swapped": (
        lambda one, _: (one.key.read_bytes(), one.certificate.read_bytes()),
        "cannot use {certificate}: there is no certificate in it (PEM), but a private key",
    ),
    "the certificate twice": (
        lambda one, _: (one.certificate.read_bytes(), one.certificate.read_bytes()),
        "cannot use {key}: there is no private key in it (PEM), but a certificate",
    ),
    "half a certificate": (
        lambda one, _: (one.certificate.read_bytes()[:300], one.key.read_bytes()),
        "cannot use {certificate}: it is corrupt or truncated",
    ),
    "half a key": (
        lambda one, _: (one.certificate.read_bytes(), one.key.read_bytes()[:90]),
        "cannot use {key}: it is corrupt or truncated",
    ),
}


@pytest.mark.parametrize("case", PAIRS)
def test_a_pair_that_cannot_be_used(case: str, one: Files, two: Files, tmp_path: Path) -> None:
    contents, text = PAIRS[case]
    certificate, key = tmp_path / "c.pem", tmp_path / "k.pem"
    for path, content in zip((certificate, key), contents(one, two), strict=True):
        path.write_bytes(content)
    expected = text.format(certificate=certificate, key=key)
    for is_server in (True, False):
        with pytest.raises(UnusableFile) as raised:
            _ = server_context(certificate, key) if is_server else client_context(certificate=certificate, key=key)
        assert str(raised.value) == expected


def test_a_pair_in_one_file(one: Files, tmp_path: Path) -> None:
    both = tmp_path / "both.pem"
    both.write_bytes(one.key.read_bytes() + one.certificate.read_bytes())
    server_context(both, both)


def test_authorities_that_cannot_be_used(one: Files, tmp_path: Path) -> None:
    path = tmp_path / "ca.pem"
    for content in (b"", b"garbage", one.key.read_bytes()):
        path.write_bytes(content)
        with pytest.raises(UnusableFile, match=f"cannot use {path}: "):
            server_context(one.certificate, one.key, client_ca=path)
    with pytest.raises(UnusableFile, match=f"open {path}x: no such file or directory"):
        client_context(ca=Path(f"{path}x"))


def test_the_systems_authorities_count_where_no_file_is_given(one: Files) -> None:
    assert server_context(one.certificate, one.key).verify_mode is ssl.CERT_NONE
    assert server_context(one.certificate, one.key, client_auth=True).verify_mode is ssl.CERT_REQUIRED


def test_lists_of_revoked_certificates(ours: Authority, one: Files, two: Files, tmp_path: Path) -> None:
    path = tmp_path / "crl"

    def read(content: bytes) -> int:
        path.write_bytes(content)
        return len(read_revoked_serials(path))

    assert read(ours.revoked(one.certificate, two.certificate)) == 2
    assert read(ours.revoked(one.certificate, two.certificate, encoding=Encoding.DER)) == 2
    assert read(b"of ours\n" + ours.revoked(one.certificate) + ours.revoked(two.certificate)) == 2
    assert read(ours.revoked()) == 0
    for garbage in (b"", b"garbage", ours.revoked(one.certificate)[:200], one.certificate.read_bytes()):
        with pytest.raises(UnusableFile) as raised:
            read(garbage)
        assert str(raised.value) == f"cannot use {path}: it is not a certificate revocation list (CRL)"
