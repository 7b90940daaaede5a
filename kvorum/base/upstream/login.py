"""Recognizes login errors."""

from typing import Final

from kvorum import errors

_REJECTED_TOKEN: Final = (errors.INVALID_AUTH_TOKEN, errors.AUTH_OLD_REVISION, errors.USER_EMPTY)
"""Includes a missing token: the login may have failed while no member was reachable."""


def is_wrong_password(text: str) -> bool:
    """Whether a login has failed for a wrong password, an unknown user or a user without one (A7, A8)."""
    return "authentication failed" in text


def is_login_error(text: str) -> bool:
    """Whether an error, or a watch's cancel reason, means that the caller needs another login."""
    return is_wrong_password(text) or any(item.message in text for item in (*_REJECTED_TOKEN, errors.PERMISSION_DENIED))
