"""The cluster's settings as text. Members report them in this form, so equal values must give equal text."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvorum.pb.operator_pb2 import ClusterSettings

DEFAULT_QUOTA_BYTES: Final = 2 << 30

QUOTA: Final = "quota-backend-bytes"
RETENTION: Final = "auto-compaction-retention"
"""The member flags that override the settings."""

NONE: Final = "none"
REVISIONS: Final = " revisions"

_SIZE_UNITS: Final = (("GiB", 1 << 30), ("GB", 10**9), ("MiB", 1 << 20), ("MB", 10**6), ("KiB", 1 << 10))
_PERIOD_UNITS: Final = (("h", 3600), ("m", 60), ("s", 1))


def format_quota(quota_bytes: int) -> str:
    """Returns the exact size, as --quota accepts it, or NONE if it is not positive."""
    if quota_bytes <= 0:
        return NONE
    for unit, unit_bytes in _SIZE_UNITS:
        if quota_bytes % unit_bytes == 0:
            return f"{quota_bytes // unit_bytes}{unit}"
    return str(quota_bytes)


def format_retention(seconds: float, revisions: int) -> str:
    if revisions > 0:
        return f"{revisions}{REVISIONS}"
    if seconds <= 0:
        return NONE
    for unit, unit_s in _PERIOD_UNITS:
        if seconds % unit_s == 0:
            return f"{int(seconds // unit_s)}{unit}"
    return f"{seconds}s"


def format_settings(settings: ClusterSettings) -> dict[str, str]:
    """Returns the settings that the cluster has, by the name of the member flag, or else of their own."""
    texts = {"name": settings.name} if settings.name else {}
    if settings.HasField("quota_bytes"):
        texts[QUOTA] = format_quota(settings.quota_bytes)
    if settings.HasField("retention"):
        texts[RETENTION] = format_retention(settings.retention_seconds, settings.retention_revisions)
    return texts
