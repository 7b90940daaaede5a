"""The cluster secret: a PEM file with the certificates and keys of a client CA and a peer CA.

During a rotation it has two CAs for each port. Both are trusted, and the first one signs. All client CAs precede the
peer CAs, so that no truncated file is a valid secret.
"""

from __future__ import annotations

import base64
import json
import os
import re
import sys
from collections.abc import Sequence
from typing import Final, NamedTuple, Self

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from kvorum.base.net.certificates import KeyPair, common_name_in, is_valid_host, new_key_pair
from kvorum.base.protocol.identities import BACKDATE_S
from kvorum.base.protocol.rotation import rotation_stage, secret_ca_id

CA_VALIDITY_S: Final = 3650 * 86400

_HEADING: Final = "A kvorum cluster secret. Its holder has full access to the cluster: give it only to members.\n"
_PEM_BLOCK: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----([^-]*)-----END \1-----")
_CA_NAME: Final = re.compile(r"CN=(client|peer) CA (\d{1,9}) [0-9a-f]{16},O=kvorum")
_P256_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_DAMAGED: Final = "it is truncated or damaged; copy it again"


class BadSecret(Exception):
    """The secret cannot be used; the text says why."""


class ClusterSecret(NamedTuple):
    """The trusted CAs of each port. The first one signs."""

    client_cas: tuple[KeyPair, ...]
    peer_cas: tuple[KeyPair, ...]

    @classmethod
    def create(cls, now_s: float, version: int = 1) -> Self:
        # A CA has no start date, so that a new secret works whatever the members' clocks say.
        client_ca, peer_ca = (
            new_key_pair(None, f"{port} CA {version} {os.urandom(8).hex()}", (), 0, now_s + CA_VALIDITY_S)
            for port in ("client", "peer")
        )
        return cls((client_ca,), (peer_ca,))

    @classmethod
    def parse(cls, data: bytes) -> Self:
        """Accepts any line ends, indentation and byte order mark. Raises BadSecret."""
        text = data.decode(json.detect_encoding(data), errors="replace")
        if not text.strip():
            raise BadSecret("it is empty")
        blocks = _PEM_BLOCK.findall(text)
        try:
            certificates = [
                x509.load_der_x509_certificate(base64.b64decode(body))
                for label, body in blocks
                if label == "CERTIFICATE"
            ]
            keys = [base64.b64decode(body) for label, body in blocks if label == "PRIVATE KEY"]
            is_foreign = not all(_CA_NAME.fullmatch(each.subject.rfc4514_string()) for each in certificates)
            if is_foreign or not (keys or _HEADING.strip() in text):
                raise BadSecret("it is not a file from `kvorumctl secret create`")
            cas = tuple(_checked_ca(certificate, key) for certificate, key in zip(certificates, keys, strict=True))
        except ValueError, TypeError, KeyError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion:
            raise BadSecret(_DAMAGED) from None
        identities = [_port_and_version(ca) for ca in cas]
        versions = dict.fromkeys(version for _, version in identities)
        expected = [(port, version) for port in ("client", "peer") for version in versions]
        if identities != expected or len(versions) not in (1, 2):
            raise BadSecret(_DAMAGED)
        return cls(cas[: len(versions)], cas[len(versions) :])

    def encode(self) -> str:
        return _HEADING + "".join(ca.certificate_pem + ca.key_pem for ca in (*self.client_cas, *self.peer_cas))

    @property
    def tenant_cas(self) -> tuple[KeyPair, ...]:
        """The CAs of tenants, which only proxies trust. They are derived from the client CAs, and rotate with them."""
        return tuple(map(_derive_tenant_ca, self.client_cas))

    @property
    def versions(self) -> list[int]:
        """The versions of the CAs, the signer's first. Each rotation adds one."""
        return [_port_and_version(ca)[1] for ca in self.client_cas]

    @property
    def ca_ids(self) -> list[str]:
        """The IDs of the client CAs, as servers report them. The signer's comes first."""
        return [secret_ca_id(common_name_in(ca.certificate.subject)) for ca in self.client_cas]

    @property
    def rotation_stage(self) -> int:
        """1 while the new CAs are only trusted, 2 while they sign and the old ones are trusted, and otherwise 0."""
        return rotation_stage(self.ca_ids)

    def rotated(self, now_s: float) -> ClusterSecret:
        """The next stage. Members at consecutive stages accept each other's certificates."""
        if self.rotation_stage == 0:
            new = self.create(now_s, self.versions[0] + 1)
            return ClusterSecret(self.client_cas + new.client_cas, self.peer_cas + new.peer_cas)
        if self.rotation_stage == 1:
            return ClusterSecret(self.client_cas[::-1], self.peer_cas[::-1])
        return ClusterSecret(self.client_cas[:1], self.peer_cas[:1])


def issue(
    cas: Sequence[KeyPair], common_name: str, hosts: Sequence[str], now_s: float, validity_s: float, mark: str = ""
) -> KeyPair:
    """A certificate for the port of these CAs, which expires with its CA at the latest. Raises BadSecret."""
    signer = cas[0]
    if now_s >= signer.expiry_s:
        raise BadSecret(
            f"it expired on {signer.certificate.not_valid_after_utc:%Y-%m-%d}; "
            "check the clock, or renew it with `kvorumctl secret rotate`"
        )
    expiry_s = min(now_s + validity_s, signer.expiry_s)
    return new_key_pair(signer, common_name, hosts, now_s - BACKDATE_S, expiry_s, mark=mark)


def ca_bundle(cas: Sequence[KeyPair]) -> str:
    return "".join(ca.certificate_pem for ca in cas)


def member_files(
    data: bytes, hosts: Sequence[str], now_s: float, validity_s: float, peer_name: str = ""
) -> dict[str, str]:
    """The contents of a member's TLS files by name, from the secret in `data`. Raises BadSecret.

    Only the peer certificate may have a common name, `peer_name`. A member also presents its client port's certificate
    to other members, for the console, and must not be authenticated as a user there.
    """
    secret = ClusterSecret.parse(data)
    for host in hosts:
        if not is_valid_host(host):
            raise BadSecret(f'a certificate cannot name "{host}", which is not a host name or an IP address')
    files: dict[str, str] = {}
    for port, cas, name in (("client", secret.client_cas, ""), ("peer", secret.peer_cas, peer_name)):
        pair = issue(cas, name, hosts, now_s, validity_s)
        files |= {f"{port}-ca.pem": ca_bundle(cas), f"{port}.pem": pair.certificate_pem + pair.key_pem}
    return files


def _derive_tenant_ca(client_ca: KeyPair) -> KeyPair:
    """Every call gives the same name and key, which is all that a verifier needs of a CA. This must never change."""
    secret = client_ca.key.private_numbers().private_value.to_bytes(32)
    derived = HKDF(hashes.SHA256(), length=48, salt=None, info=b"kvorum tenant CA").derive(secret)
    key = ec.derive_private_key(int.from_bytes(derived) % (_P256_ORDER - 1) + 1, ec.SECP256R1())  # FIPS 186-5, A.2.1
    name = common_name_in(client_ca.certificate.subject)
    return new_key_pair(None, name.replace("client", "tenant"), (), 0, client_ca.expiry_s, key=key)


def _checked_ca(certificate: x509.Certificate, key_der: bytes) -> KeyPair:
    """Verifies the signature and the key, which detects any changed byte."""
    certificate.verify_directly_issued_by(certificate)
    key = serialization.load_der_private_key(key_der, None)
    if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
        raise BadSecret(_DAMAGED)
    return KeyPair(certificate, key)


def _port_and_version(ca: KeyPair) -> tuple[str, int]:
    match = _CA_NAME.fullmatch(ca.certificate.subject.rfc4514_string())
    assert match is not None
    return match[1], int(match[2])


if __name__ == "__main__":  # a member's subprocess, which reads the secret from its standard input
    try:
        json.dump(member_files(sys.stdin.buffer.read(), *json.loads(sys.argv[1])), sys.stdout)
    except BadSecret as error:
        json.dump(str(error), sys.stdout)
