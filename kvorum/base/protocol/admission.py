"""How a member, as leader, admits members that join. Members report it, and the status judges it."""

from enum import StrEnum
from typing import Final

METRIC: Final = "kvorum_join_admission"


class Admission(StrEnum):
    """The values are labels of the metric."""

    NO_JOIN = "no_join"
    """The member runs without --join."""
    AUTOMATIC = "automatic"
    """Only members can connect to the peer port, or authentication is disabled."""
    SHARED_CA = "shared_ca"
    ALLOWED_NAMES = "allowed_names"
    UNVERIFIED = "unverified"


NEEDS_PERMISSION: Final[dict[str, str]] = {
    Admission.SHARED_CA: "clients and peers share a CA",
    Admission.ALLOWED_NAMES: "only the names in their certificates tell peers from clients",
    Admission.UNVERIFIED: "the peer port does not verify certificates",
}
"""The reason why each of these admits a member only with root's permission."""
