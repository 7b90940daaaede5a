"""The index of the tenants' identities, which keeps two keyspaces from having the same one."""

from __future__ import annotations

from kvorum.base.tenancy.tenant_settings import Identity, identities_of, settings_error
from kvorum.errors import IDENTITY_TAKEN, ApiError, Code, Status
from kvorum.pb.operator_pb2 import Settings


class IdentityIndex:
    """A copy holds its identities in every state, so no activation can create a duplicate or fail because of one.

    A front before release 0.11.0 logs settings unchecked, so an identity may have several owners nevertheless.
    """

    def __init__(self) -> None:
        self._owners: dict[Identity, dict[int, str]] = {}  # names by keyspace ID
        self._keys: dict[int, set[Identity]] = {}

    def check(self, name: str, settings: Settings) -> None:
        """Validates the settings for a copy with this name. Raises ApiError."""
        if (error := settings_error(settings)) is not None:
            raise ApiError(Status(Code.INVALID_ARGUMENT, f"kvorum: {error}"))
        for identity in identities_of(settings):
            owners = (owner for key in identity.rival_keys() for owner in self._owners.get(key, {}).values())
            # The order of the index depends on the member's restarts.
            if (other := min((owner for owner in owners if owner != name), default=None)) is not None:
                text = IDENTITY_TAKEN.format(keyspace=other, identity=identity)
                raise ApiError(Status(Code.FAILED_PRECONDITION, text))

    def add(self, keyspace_id: int, name: str, settings: Settings) -> None:
        if keys := {key for identity in identities_of(settings) for key in identity.index_keys()}:
            self._keys[keyspace_id] = keys
            for key in keys:
                self._owners.setdefault(key, {})[keyspace_id] = name

    def remove(self, keyspace_id: int) -> None:
        for key in self._keys.pop(keyspace_id, ()):
            del self._owners[key][keyspace_id]
            if not self._owners[key]:
                del self._owners[key]
