"""Certificates that members and proxies make for themselves."""

from pathlib import Path

import pytest
from cryptography import x509

from kvorum.net.self_signed import YEARS_MAX, write_certificate


@pytest.mark.parametrize("years", [1, 9000, 2**64 - 1])
def test_validity(years: int, tmp_path: Path) -> None:
    """What would end after the last date there is ends as late as can be."""
    write_certificate(str(tmp_path / "c"), str(tmp_path / "k"), ["localhost"], years)
    certificate = x509.load_pem_x509_certificate((tmp_path / "c").read_bytes())
    valid = certificate.not_valid_after_utc - certificate.not_valid_before_utc
    assert valid.days == 365 * min(years, YEARS_MAX)
