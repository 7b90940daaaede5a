"""--auth-token, --auth-token-ttl and --bcrypt-cost."""

from __future__ import annotations

import pytest

from kvorum.node.config import AuthTokens, TokenKind
from kvorum.node.flags import Start
from tests.node.flags.parsed import config, run


def test_a10_a11_simple_tokens_are_the_default() -> None:
    assert config().auth_tokens == AuthTokens(TokenKind.SIMPLE, 300)
    assert config("--auth-token-ttl=7").auth_tokens.ttl_s == 7
    assert config("--auth-token-ttl=0").auth_tokens.ttl_s == 300
    assert config("--auth-token=").auth_tokens.kind is TokenKind.NONE


def test_a14_json_web_tokens_have_options() -> None:
    given = config("--auth-token=jwt,sign-method=ES256,pub-key=/a,priv-key=/b,ttl=1h30m").auth_tokens
    assert given == AuthTokens(TokenKind.JWT, 5400, "ES256", "/a", "/b")
    assert config("--auth-token=jwt,sign-method=HS512,priv-key=/b").auth_tokens.ttl_s == 300


@pytest.mark.parametrize(
    "text",
    [
        *("jwt", "JWT,sign-method=RS256", "other", "simple,", "jwt,sign-method", "jwt,sign-method=none"),
        *("jwt,sign-method=rs256", "jwt,sign-method=RS256,ttl=5", "jwt,sign-method=RS256,sign-method=RS256"),
        "jwt,sign-method=RS256,pub-key=a=b",
    ],
)
def test_what_cannot_be_read_ends_the_start(text: str) -> None:
    result = run(f"--auth-token={text}")
    assert not isinstance(result, Start)
    assert result.code == 1
    assert (result.log_records[-1].msg, result.log_records[-1].fields) == (
        "discovery failed",
        {"error": "auth: invalid auth options"},
    )


def test_an_unknown_option_is_told_of() -> None:
    result = run("--auth-token=jwt,sign-method=HS256,priv-key=/b,color=red")
    assert isinstance(result, Start)
    assert [note.fields for note in result.log_records if note.msg == "unknown JWT options"] == [{"keys": ["color"]}]


@pytest.mark.parametrize(("given", "taken"), [(4, 4), (31, 31), (3, 10), (32, 10), (0, 10)])
def test_a51_a_cost_that_does_not_exist_is_the_default(given: int, taken: int) -> None:
    assert config(f"--bcrypt-cost={given}").bcrypt_cost == taken
