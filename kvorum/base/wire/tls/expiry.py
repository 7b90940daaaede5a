"""Measures when the certificates in a server's TLS files expire. It reads them, so call it in a thread."""

import ssl
import time
from collections.abc import Iterable
from datetime import datetime
from pathlib import Path
from typing import Final

from kvorum.base.telemetry.series import MetricValues
from kvorum.base.wire.tls.der import read_fields
from kvorum.base.wire.tls.files import load_ca_bundle, load_pair
from kvorum.base.wire.tls.pem import certificates_in
from kvorum.base.wire.tls.standard import StandardContext

CLUSTER_SECRET: Final = "\0"
"""In place of a key file's name, this marks a cluster secret."""
_MAX_SECRET_BYTES: Final = 64 * 1024


def certificate_metrics(files: Iterable[tuple[str, str]]) -> MetricValues:
    """`files` are pairs of a certificate file and its key file. A CA bundle has no key; empty names are skipped.

    A server reloads its TLS files at the next handshake, so the files say what a client would get.
    """
    keys = {path: key for path, key in files if path}
    metrics: MetricValues = {
        "kvorum_certificate_expiry_timestamp_seconds": [
            [[path], _expiry_s(path, key)] for path, key in keys.items() if key != CLUSTER_SECRET
        ],
        "kvorum_cluster_secret_usable": [
            [[path], int(_is_usable_secret(Path(path)))] for path, key in keys.items() if key == CLUSTER_SECRET
        ],
    }
    return {name: samples for name, samples in metrics.items() if samples}


def _is_usable_secret(path: Path) -> bool:
    from kvorum.base.net.cluster_secret import BadSecret, ClusterSecret  # it loads the X.509 library

    try:
        if not path.is_file():  # opening a pipe would block
            return False
        with path.open("rb") as file:
            return ClusterSecret.parse(file.read(_MAX_SECRET_BYTES)).peer_cas[0].expiry_s > time.time()
    except OSError, BadSecret:
        return False


def _expiry_s(path: str, key: str) -> float:
    """The earliest expiry in the file, or 0 if the server cannot use it and so keeps an older certificate."""
    try:
        context = StandardContext(ssl.PROTOCOL_TLS_SERVER)
        if key:
            load_pair(context, Path(path), Path(key))
        else:
            load_ca_bundle(context, Path(path))
        certificates = map(read_fields, certificates_in(Path(path).read_bytes()))
        return min(datetime.fromisoformat(certificate.not_after).timestamp() for certificate in certificates)
    except OSError, ValueError:
        return 0
