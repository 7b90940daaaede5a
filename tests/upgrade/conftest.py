import datetime

import pytest

from kvorum import TLS
from ops.certificates import Authority, Validity, Wanted


@pytest.fixture
def tls(tmp_path):
    authority = Authority(tmp_path, Validity(datetime.datetime.now(datetime.UTC), 2, 1))
    authority.provide(Wanted("host", ("127.0.0.1",), has_common_name=False))
    return TLS(tmp_path / "ca.pem", tmp_path / "host.pem", tmp_path / "host.key")
