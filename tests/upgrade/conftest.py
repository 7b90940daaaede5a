import datetime

import pytest

from kvorum import TLS
from ops.certificates import CertificateAuthority, CertificateSpec, Validity


@pytest.fixture
def tls(tmp_path):
    ca = CertificateAuthority(tmp_path, Validity(datetime.datetime.now(datetime.UTC), 2, 1))
    ca.ensure_certificate(CertificateSpec("host", ("127.0.0.1",), has_common_name=False))
    return TLS(tmp_path / "ca.pem", tmp_path / "host.pem", tmp_path / "host.key")
