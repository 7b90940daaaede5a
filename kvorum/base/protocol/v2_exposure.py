"""How far the v2 keys lack authentication. Members report it, and the status judges it."""

from enum import StrEnum
from typing import Final

METRIC: Final = "kvorum_v2_without_auth"


class Exposure(StrEnum):
    NONE = "none"
    """v2 authentication is enabled, and restricts guests."""
    GUEST = "guest"
    """v2 authentication is enabled, but the role guest may read and write every key."""
    IN_USE = "in_use"
    """It is disabled, and clients may depend on the keys. So they are served even beside v3 authentication."""
    UNUSED = "unused"
    """It is disabled, and there are no keys. Beside v3 authentication, requests for keys are denied."""
