"""Which requests are sent to another spelling of their path, as Go's ServeMux does it."""

import pytest

from kvorum.net.http_paths import redirect


@pytest.mark.parametrize(
    ("target", "location"),
    [
        ("//metrics", "/metrics"),
        ("/metrics//", "/metrics/"),
        ("///health", "/health"),
        ("/./health", "/health"),
        ("/health/.", "/health"),
        ("/health/..", "/"),
        ("/..//", "/"),
        ("//", "/"),
        ("//nowhere/../x/", "/x/"),
        ("//example.com/health", "/example.com/health"),
        ("/a/../health?x=%2F//y&z=1", "/health?x=%2F//y&z=1"),
        ("//health?", "/health"),
        ("//a%2F%2fb%20c", "/a%2F%2fb%20c"),
        ("//a<b\xc3\xa9 c", "/a%3Cb%C3%A9%20c"),
        ("http://other.example//health", "/health"),
        ("http://other.example", "/"),
        ("/v3", "/v3/"),
        ("//v3?a", "/v3/?a"),
    ],
)
def test_a_path_that_is_not_clean_is_sent_to_the_one_that_is(target: str, location: str) -> None:
    reply = redirect("GET", target, ("/v3",))
    assert reply is not None
    assert (reply.status, dict(reply.headers)[b"Location"]) == (307, location.encode())


@pytest.mark.parametrize(
    "target",
    [
        *("/", "/health", "/health/", "/health?x=//../", "/.well-known/x", "/a..b/", "/%2Fhealth", "/%2e%2e/x", "*"),
        *("/v3/", "http://other.example/health", "http://[::1/health"),
    ],
)
def test_a_clean_one_is_served(target: str) -> None:
    assert redirect("GET", target, ("/v3",)) is None


def test_what_is_said_depends_on_the_method() -> None:
    got = redirect("GET", "//health?a&b")
    assert got is not None
    assert got.body == b'<a href="/health?a&amp;b">Temporary Redirect</a>.\n\n'
    assert redirect("HEAD", "//health?a&b") == got
    assert redirect("POST", "//health?a&b") == (307, ((b"Location", b"/health?a&b"),), b"")
    assert redirect("CONNECT", "//health") is None
