"""The discovery client's logins."""

import pytest

from kvorum import errors
from kvorum.base.telemetry.log import MUTED
from kvorum.node.start.registry_client import RegistryClient
from tests.node.flags.parsing import config


@pytest.mark.parametrize(
    ("user", "error", "token", "logins", "is_retried"),
    [
        ("u:p", errors.INVALID_AUTH_TOKEN, "expired", 0, True),
        ("u:p", errors.PERMISSION_DENIED, "", 0, True),
        ("u:p", errors.PERMISSION_DENIED, "", 1, False),
        ("u:p", errors.PERMISSION_DENIED, "valid", 0, False),
        ("", errors.PERMISSION_DENIED, None, 0, False),
    ],
    ids=["expired token", "authentication enabled since", "denied again", "denied user", "no user"],
)
def test_rejected_call_is_retried_only_if_a_login_can_help(user, error, token, logins, is_retried):
    flags = ("--discovery-endpoints=http://a:1,https://b:2", "--discovery-token=t", f"--discovery-user={user}")
    client = RegistryClient(config(*flags).discovery, MUTED)
    assert client.should_relogin(error.message, token, logins) == is_retried
