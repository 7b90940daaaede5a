"""Generates self-signed certificates (--auto-tls, --peer-auto-tls), in a subprocess because the library is large."""

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvorum.base.net.urls import Url
from kvorum.base.runtime.durable_files import make_directories, sync_entry, write_durably
from kvorum.base.runtime.spawn import ChildProcess
from kvorum.base.telemetry.log import Logger

YEARS_MAX: Final = 1000
"""The maximum validity, which keeps the expiry date representable."""


class CertificateFailed(Exception):
    """No certificate could be made; the text says why."""


def ensure_certificate(cert_file: str, key_file: str, urls: Sequence[Url], years: int, log: Logger) -> None:
    """Creates the certificate and key, if missing, for the hosts of the TLS listeners in `urls`. Raises
    CertificateFailed."""
    if _has_content(Path(cert_file)) and _has_content(Path(key_file)):
        return
    hosts = sorted({url.address[0] for url in urls if url.is_secure and not url.is_unix} | {"localhost"})
    if years == 0:
        raise CertificateFailed("--self-signed-cert-validity must be >0 (set to 0)")
    log.warn("automatically generate certificates", cert=cert_file, hosts=hosts, validity_years=years)
    process = ChildProcess(write_certificate, (cert_file, key_file, hosts, years), "kvorum-certificate")
    process.start()
    process.join()
    failed = process.exitcode != 0
    process.close()
    if failed:
        raise CertificateFailed(f"cannot generate the certificate {cert_file}")


def write_certificate(cert_file: str, key_file: str, hosts: Sequence[str], validity_years: int) -> None:
    from kvorum.base.net.certificates import new_key_pair

    now_s = time.time()
    pair = new_key_pair(None, "", hosts, now_s - 60, now_s + 365 * 86400 * min(validity_years, YEARS_MAX))
    certificate = Path(cert_file)
    make_directories(certificate.parent)
    # A crash must not leave the new key beside an old certificate.
    certificate.unlink(missing_ok=True)
    sync_entry(certificate)
    write_durably(Path(key_file), pair.key_pem.encode())
    write_durably(certificate, pair.certificate_pem.encode())


def _has_content(path: Path) -> bool:
    """Earlier releases did not sync these files, so a power failure may have left them empty or full of zeros."""
    try:
        return any(path.read_bytes())
    except OSError:  # The caller reports an unreadable file when it loads it.
        return path.exists()
