"""The rules for a tenant's identities and limits in a keyspace's Settings, shared by members, proxies and kvorumctl."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from kvorum.pb.operator_pb2 import RateReport, Settings

# These limits decide the outcome of logged requests, so a change needs a capability.
MAX_WEIGHT: Final = 1000
MAX_IDENTITIES: Final = 64
"""Of each kind."""
MAX_IDENTITY_BYTES: Final = 255
MAX_REVOKED: Final = 256
MIN_REQUESTS_PER_SECOND: Final = 0.001
MAX_REQUESTS_PER_SECOND: Final = 1e9

MAX_REPORTS: Final = 500
"""Per ShareRates call: a few milliseconds of the leader's time."""
SHARE_TTL_S: Final = 2.5
"""A worker's share of a rate expires this long after its last report."""

COMMON_NAME: Final = "common name"
AUTHORITY: Final = "authority"
_ANY_PORT_OF: Final = "host"

UNSUPPORTED: Final = "kvorum: a keyspace's weight, identities and limits require kvorum's members, not etcd or a proxy"

_AUTHORITY: Final = re.compile(r"([a-z0-9_][a-z0-9_.-]*|\[[0-9a-f:.]+\])(?::([1-9][0-9]{0,4}))?")
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f]")
_SERIAL_NUMBER: Final = re.compile(r"[0-9A-F]{1,64}")


class Identity(NamedTuple):
    kind: str
    value: str

    def __str__(self) -> str:
        return f'{self.kind} "{self.value}"'

    def index_keys(self) -> tuple[Identity, ...]:
        """The keys under which an index lists the identity's owner."""
        host = host_of(self.value) if self.kind == AUTHORITY else None
        return (self,) if host is None else (self, Identity(_ANY_PORT_OF, host))

    def rival_keys(self) -> tuple[Identity, ...]:
        """The index keys of the identities that match some of the same clients: a host matches all its ports."""
        if self.kind != AUTHORITY:
            return (self,)
        host = host_of(self.value)
        return self, Identity(_ANY_PORT_OF, self.value) if host is None else Identity(AUTHORITY, host)


def host_of(authority: str) -> str | None:
    """The authority without its port; None if it has no port."""
    host, colon, port = authority.rpartition(":")
    return host if colon and port.isdigit() else None


def identities_of(settings: Settings) -> Iterator[Identity]:
    yield from (Identity(COMMON_NAME, name) for name in settings.common_names)
    yield from (Identity(AUTHORITY, name) for name in settings.authorities)


def has_rate_limit(settings: Settings) -> bool:
    return bool(settings.requests_per_second or settings.write_bytes_per_second or settings.read_bytes_per_second)


def rate_limit(settings: Settings, rate: int) -> float | None:
    """The limit of a `RateReport.Rate`. An invalid one, which an earlier release may have stored, counts as none."""
    limit = 0.0
    if rate in (RateReport.REQUESTS, RateReport.NEW_WATCHES):
        limit = settings.requests_per_second
    elif rate == RateReport.WRITE_BYTES:
        limit = settings.write_bytes_per_second
    elif rate == RateReport.READ_BYTES:
        limit = settings.read_bytes_per_second
    return limit if MIN_REQUESTS_PER_SECOND <= limit < 1 << 63 else None


def has_tenant_settings(settings: Settings) -> bool:
    """Returns whether a field is set that only the operations which validate tenant settings may store."""
    lists = settings.common_names or settings.authorities or settings.revoked_certificates
    return bool(lists or settings.revoked_names or settings.weight or settings.watches or has_rate_limit(settings))


def settings_error(settings: Settings) -> str | None:
    """The reason why these fields are invalid, if they are."""
    if settings.weight > MAX_WEIGHT:
        return f"the weight must be between 1 and {MAX_WEIGHT}"
    rate = settings.requests_per_second
    if rate and not MIN_REQUESTS_PER_SECOND <= rate <= MAX_REQUESTS_PER_SECOND:
        return (
            f"the requests per second must be 0, or between {MIN_REQUESTS_PER_SECOND} and {MAX_REQUESTS_PER_SECOND:.0f}"
        )
    if min(settings.write_bytes_per_second, settings.read_bytes_per_second, settings.watches) < 0:
        return "a limit cannot be negative"
    if max(len(settings.common_names), len(settings.authorities)) > MAX_IDENTITIES:
        return f"a keyspace has at most {MAX_IDENTITIES} common names and {MAX_IDENTITIES} authorities"
    if len(settings.revoked_certificates) > MAX_REVOKED:
        return full_list_error("keyspace", MAX_REVOKED)
    for revoked in settings.revoked_certificates:
        if len(revoked.digest) != 32 or not _SERIAL_NUMBER.fullmatch(revoked.serial_number):
            return "a revoked certificate needs a SHA-256 digest and a hexadecimal serial number"
    return next(filter(None, map(_identity_error, identities_of(settings))), None)


def full_list_error(owner: str, max_count: int) -> str:
    flag = " --keyspace=NAME" if owner == "keyspace" else ""
    return (
        f"a {owner} has at most {max_count} revoked certificates. Revoke this one by --name. Or rotate the cluster "
        f"secret or the CA, and then make room with `kvorumctl certificate unrevoke --oldest=COUNT{flag}`"
    )


def revoked_names_error(names: Collection[str], max_count: int = MAX_REVOKED) -> str | None:
    """Returns the reason why these names cannot be revoked, if any.

    This is not part of `settings_error`, whose verdict on a logged request must equal that of earlier releases.
    """
    if len(names) > max_count:
        return f"this keyspace has at most {max_count} revoked names; `kvorumctl certificate unrevoke --name` lifts one"
    if "root" in names:
        return "the name root cannot be revoked; revoke its certificate's file"
    return common_names_error(names)


def common_names_error(names: Collection[str]) -> str | None:
    """Returns the reason why one of these is not a valid common name, if any."""
    return next(filter(None, (_identity_error(Identity(COMMON_NAME, name)) for name in names)), None)


def _identity_error(identity: Identity) -> str | None:
    kind, value = identity
    if not 0 < len(value.encode()) <= MAX_IDENTITY_BYTES or _CONTROL.search(value):
        return f"each {kind} must have 1 to {MAX_IDENTITY_BYTES} bytes, and no control character"
    if kind == AUTHORITY and not ((match := _AUTHORITY.fullmatch(value)) and int(match[2] or 0) < 1 << 16):
        return f"the {identity} must be HOST or HOST:PORT in lower case, without a scheme or wildcard"
    return None


def settings_text(settings: Settings) -> str:
    """For logs."""
    if error := settings_error(settings) or revoked_names_error(settings.revoked_names):  # which bounds the size
        return f"invalid: {error}"
    values = {field.name: value for field, value in settings.ListFields()}
    if settings.revoked_certificates:
        values["revoked_certificates"] = [revoked.serial_number for revoked in settings.revoked_certificates]
    return " ".join(
        f"{name}={value if isinstance(value, int | float) else ','.join(value)}" for name, value in values.items()
    )
