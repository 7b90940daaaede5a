"""Client certificates as a server sees them after a handshake, and the credential files that a proxy reads."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from kvorum.base.net.certificates import new_key_pair
from kvorum.base.protocol.identities import CA_FILE, proxy_mark
from kvorum.base.wire.tls.guard import certificate_digest
from kvorum.pb.operator_pb2 import RevokedCertificate

EXPIRY_S = 4_102_444_800


class Certificate(NamedTuple):
    """Takes the place of the server's `ssl.SSLObject`."""

    common_name: str
    serial_number: int
    mark: str = ""

    @property
    def context(self) -> None:
        """There is no CA, so the server does not track one."""

    def getpeercert(self, binary_form: bool = False):
        if binary_form:  # DER: a sequence whose first element is the signed part
            signed = repr(tuple(self)).encode()
            return bytes((0x30, len(signed) + 2, 0x30, len(signed))) + signed
        return {
            "subject": ((("commonName", self.common_name),),) if self.common_name else (),
            "subjectAltName": (("URI", self.mark),) if self.mark else (),
            "notBefore": "Jan  1 00:00:00 1970 GMT",
            "notAfter": "Jan  1 00:00:00 2100 GMT",
        }

    @property
    def revocation(self) -> RevokedCertificate:
        digest = certificate_digest(self.getpeercert(binary_form=True))
        return RevokedCertificate(digest=digest, serial_number=f"{self.serial_number:x}", name=self.common_name)


def issue_proxy_credentials(directory: Path, name: str, address: str) -> Certificate:
    """Writes the directory of --credentials. The proxy parses the certificate, but uses no key."""
    pair = new_key_pair(new_key_pair(None, "CA", (), 0, EXPIRY_S), "", (address,), 0, EXPIRY_S, mark=proxy_mark(name))
    directory.mkdir()
    for file, text in ((CA_FILE, ""), (f"{name}.key", ""), (f"{name}.pem", pair.certificate_pem)):
        (directory / file).write_text(text)
    return Certificate("", 1, proxy_mark(name))
