"""Each reader of a limit error recognizes the text that the proxy sends."""

import re
from pathlib import Path

import pytest

from kvorum.base.tenancy.limit_errors import names_limit, names_rate_limit, over_limit_text
from kvorum.errors import Code
from kvorum.server.audit.records import is_denial

CONSOLE_API = Path(__file__).parents[3] / "kvorum/server/console/static/api.js"


@pytest.mark.parametrize(
    ("limit", "is_rate", "console_retries"),
    [("requests_per_second", True, True), ("write_bytes_per_second", True, False), ("keys", False, False)],
)
def test_limit_error_is_recognized_by_audit_log_long_jobs_and_console(limit, is_rate, console_retries):
    text = over_limit_text("a", limit, 5)
    assert text == f'tenant "a" is over its limit: {limit} is 5'
    assert is_denial(Code.RESOURCE_EXHAUSTED, text)
    assert names_rate_limit(text) == is_rate
    (pattern,) = re.findall(r"OVER_REQUEST_RATE = /(.*)/;", CONSOLE_API.read_text())
    assert bool(re.search(pattern, text)) == console_retries


def test_full_database_is_not_a_limit_error():
    assert not names_limit("etcdserver: mvcc: database space exceeded")
