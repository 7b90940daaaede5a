"""python-etcd3's leases, which the caller must refresh."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvorum.pb import rpc_pb2 as rpc

if TYPE_CHECKING:
    from kvorum.etcd3.client import MultiEndpointEtcd3Client


class Lease:
    """A lease. Its keys are deleted when it expires; `refresh` resets its TTL."""

    def __init__(self, lease_id: int, ttl: int, etcd_client: MultiEndpointEtcd3Client | None = None) -> None:
        self.id = lease_id
        self.ttl = ttl
        if etcd_client is not None:  # without one it only names a lease, as `put` needs
            self.etcd_client = etcd_client

    def _get_lease_info(self) -> rpc.LeaseTimeToLiveResponse:
        return self.etcd_client.get_lease_info(self.id)

    def revoke(self) -> None:
        """Revoke the lease."""
        self.etcd_client.revoke_lease(self.id)

    def refresh(self) -> list[rpc.LeaseKeepAliveResponse]:
        """Renew the lease once."""
        return list(self.etcd_client.refresh_lease(self.id))

    @property
    def remaining_ttl(self) -> int:
        """The remaining TTL in seconds; -1 if the lease no longer exists."""
        return self._get_lease_info().TTL

    @property
    def granted_ttl(self) -> int:
        """The granted TTL in seconds."""
        return self._get_lease_info().grantedTTL

    @property
    def keys(self) -> list[bytes]:
        """The attached keys."""
        return list(self._get_lease_info().keys)
