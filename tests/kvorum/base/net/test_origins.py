"""The values of --cors and --host-whitelist (J28, J30)."""

import re

import pytest

from kvorum.base.net.origins import read_hosts, read_origins
from kvorum.server.http_access import host_name


@pytest.mark.parametrize(
    ("entry", "advice"),
    [
        *((f"https://a.example{end}", "https://a.example") for end in ("/", ":443", "/app", "?x", ":0443")),
        ("http://a.example:80", "http://a.example"),
        ("a.example:8443", "https://a.example:8443"),
        ("HTTPS://A.example", "https://a.example"),
        ("ws://a.example:8080", "http://a.example:8080"),
        ("wss://a.example:443", "https://a.example"),
        ("http://[0:0:0:0:0:0:0:1]:8080", "http://[::1]:8080"),
        *(
            (entry, "SCHEME://HOST[:PORT] in ASCII, without a wildcard")
            for entry in (
                "https://*.example",
                "https://u@a.example",
                "https://",
                "https://é.example",
                "http://a:99999",
                "http://[1:2]",
            )
        ),
    ],
)
def test_origin_that_no_browser_sends_is_rejected_with_its_correction(entry, advice):
    with pytest.raises(ValueError, match=re.escape(f"write {advice}") + "$"):
        read_origins(["https://b.example", entry])


def test_origins_that_browsers_send_are_accepted():
    origins = {"*", "null", "http://a:443", "https://[::1]:8443", "http://10.0.0.1", "chrome-extension://abc"}
    assert read_origins([*origins, "", " http://a:443"]) == origins


@pytest.mark.parametrize("entry", ["a.example:2379", "http://a.example", "*.example", "a.example/", "[::1]:2379"])
def test_whitelist_entry_that_is_no_host_is_rejected(entry):
    with pytest.raises(ValueError, match="no request has the host"):
        read_hosts([entry])


def test_whitelist_takes_names_and_addresses():
    assert read_hosts(["A.example", " ::1", "[::1]", "10.0.0.1", "*"]) == {"a.example", "::1", "[::1]", "10.0.0.1", "*"}


def test_ipv6_entry_matches_host_headers_with_and_without_a_port():
    for entry in ("::1", "[::1]"):
        assert {host_name("[::1]"), host_name("[::1]:2379")} <= read_hosts([entry])
