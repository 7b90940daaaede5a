"""--auth-token, --auth-token-ttl and --bcrypt-cost."""

from __future__ import annotations

import pytest

from kvorum.node.config import AuthTokens, TokenKind
from kvorum.node.flags import Start
from tests.node.flags.parsing import config, run


def test_a10_a11_simple_tokens_are_the_default() -> None:
    assert config().auth_tokens == AuthTokens(TokenKind.SIMPLE, 300)
    assert config("--auth-token-ttl=7").auth_tokens.ttl_s == 7
    assert config("--auth-token-ttl=0").auth_tokens.ttl_s == 300
    assert config("--auth-token=").auth_tokens.kind is TokenKind.NONE


def test_a14_jwt_options_are_parsed() -> None:
    value = config("--auth-token=jwt,sign-method=ES256,pub-key=/a,priv-key=/b,ttl=1h30m").auth_tokens
    assert value == AuthTokens(TokenKind.JWT, 5400, "ES256", "/a", "/b")
    assert config("--auth-token=jwt,sign-method=HS512,priv-key=/b").auth_tokens.ttl_s == 300


@pytest.mark.parametrize(
    "text",
    [
        *("jwt", "JWT,sign-method=RS256", "other", "simple,", "jwt,sign-method", "jwt,sign-method=none"),
        *("jwt,sign-method=rs256", "jwt,sign-method=RS256,ttl=5", "jwt,sign-method=RS256,sign-method=RS256"),
        "jwt,sign-method=RS256,pub-key=a=b",
    ],
)
def test_invalid_auth_token_flag_fails_startup(text: str) -> None:
    result = run(f"--auth-token={text}")
    assert not isinstance(result, Start)
    assert result.code == 1
    assert (result.log_records[-1].msg, result.log_records[-1].fields) == (
        "discovery failed",
        {"error": "auth: invalid auth options"},
    )


def test_unknown_jwt_option_is_logged() -> None:
    result = run("--auth-token=jwt,sign-method=HS256,priv-key=/b,color=red")
    assert isinstance(result, Start)
    assert [note.fields for note in result.log_records if note.msg == "unknown JWT options"] == [{"keys": ["color"]}]


@pytest.mark.parametrize(("value", "expected"), [(4, 4), (31, 31), (3, 10), (32, 10), (0, 10)])
def test_a51_out_of_range_bcrypt_cost_uses_default(value: int, expected: int) -> None:
    assert config(f"--bcrypt-cost={value}").bcrypt_cost == expected
