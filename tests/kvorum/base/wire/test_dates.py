"""The HTTP date format."""

from email.utils import formatdate

import pytest

from kvorum.base.wire.dates import http_date


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("day", range(0, 40_000, 97))
def test_http_date_matches_the_standard_library(day: int) -> None:
    unix_s = day * 86_400 + day * 7919 % 86_400 + 0.9
    assert http_date(unix_s) == formatdate(unix_s, usegmt=True).encode()
