"""Generates self-signed certificates (--auto-tls, --peer-auto-tls), in a subprocess because the library is large."""

import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvorum.base.net.urls import Url
from kvorum.base.runtime.spawn import ChildProcess
from kvorum.base.telemetry.log import Logger

YEARS_MAX: Final = 1000
"""The maximum validity, which keeps the expiry date representable."""


class CertificateFailed(Exception):
    """No certificate could be made; the text says why."""


def ensure_certificate(cert_file: str, key_file: str, urls: Sequence[Url], years: int, log: Logger) -> None:
    """Creates the certificate and key, if missing, for the hosts of the TLS listeners in `urls`. Raises
    CertificateFailed."""
    if Path(cert_file).exists() and Path(key_file).exists():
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
    Path(cert_file).parent.mkdir(0o700, parents=True, exist_ok=True)
    _write_private_file(key_file, pair.key_pem.encode())
    _write_private_file(cert_file, pair.certificate_pem.encode())


def _write_private_file(path: str, data: bytes) -> None:
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600), "wb") as file:
        file.write(data)
