"""The blocking client's unary methods, generated from the asyncio ones by ops/blocking_calls.py."""

from __future__ import annotations

import os
from collections.abc import Coroutine, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from kvorum.client.aio import AsyncClient
    from kvorum.client.blocking.fast_path_calls import FastPathCalls
    from kvorum.client.calls.auth import Access
    from kvorum.client.interfaces import Timeout
    from kvorum.client.operations import Condition, Operation
    from kvorum.client.requests import LeaseId, Sort
    from kvorum.client.values import (
        Alarm,
        Deleted,
        Done,
        Keyspace,
        KeyspaceSettings,
        KeyValue,
        LeaseInfo,
        Member,
        Page,
        Permission,
        Snapshot,
        Status,
        StoreHash,
        Text,
        Written,
    )
    from kvorum.pb import rpc_pb2 as rpc


class BlockingCalls:
    """Each raises EtcdError; `timeout` is in seconds, the client's own unless given."""

    @cached_property
    def _calls(self) -> FastPathCalls | AsyncClient:
        """The object that implements the calls."""
        raise NotImplementedError

    def _run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a call that may start in any thread."""
        raise NotImplementedError

    def _run_in_loop[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a call that needs the event loop from the start."""
        raise NotImplementedError

    def get(
        self, key: Text, *, revision: int = 0, serializable: bool = False, timeout: Timeout = ...
    ) -> KeyValue | None:
        """Read a key, now or at `revision`; None if it does not exist. Reads are linearizable, unless `serializable`
        allows one member's possibly stale data, which needs no quorum."""
        return self._run(self._calls.get(key, revision=revision, serializable=serializable, timeout=timeout))

    def range(
        self,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        limit: int = 0,
        revision: int = 0,
        serializable: bool = False,
        sort: Sort | None = None,
        descending: bool = False,
        keys_only: bool = False,
        timeout: Timeout = ...,
    ) -> Page:
        """Read the keys with a prefix, or in [`start`, `end`), in one response."""
        return self._run(
            self._calls.range(
                prefix=prefix,
                start=start,
                end=end,
                limit=limit,
                revision=revision,
                serializable=serializable,
                sort=sort,
                descending=descending,
                keys_only=keys_only,
                timeout=timeout,
            )
        )

    def count(
        self,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        revision: int = 0,
        timeout: Timeout = ...,
    ) -> int:
        """How many keys there are in a range."""
        return self._run(self._calls.count(prefix=prefix, start=start, end=end, revision=revision, timeout=timeout))

    def put(
        self,
        key: Text,
        value: Text,
        *,
        lease: LeaseId | None = 0,
        previous: bool = False,
        if_revision: int | None = None,
        if_value: Text | None = None,
        timeout: Timeout = ...,
    ) -> Written:
        """Write a key, attached to `lease` unless that is 0 or None. For compare-and-swap, `if_revision` must equal
        the key's `mod_revision` (0 if absent), and `if_value` its value; otherwise it raises Conflict."""
        return self._run(
            self._calls.put(
                key, value, lease=lease, previous=previous, if_revision=if_revision, if_value=if_value, timeout=timeout
            )
        )

    def delete(
        self,
        key: Text | None = None,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        previous: bool = False,
        if_revision: int | None = None,
        if_value: Text | None = None,
        timeout: Timeout = ...,
    ) -> Deleted:
        """Delete a key or a range. `if_revision` and `if_value` work as in `put`, for a single key."""
        return self._run(
            self._calls.delete(
                key,
                prefix=prefix,
                start=start,
                end=end,
                previous=previous,
                if_revision=if_revision,
                if_value=if_value,
                timeout=timeout,
            )
        )

    def txn(
        self,
        when: Sequence[Condition] = (),
        then: Sequence[Operation] = (),
        other: Sequence[Operation] = (),
        *,
        timeout: Timeout = ...,
    ) -> Done:
        """Atomically execute `then` if all conditions hold, otherwise `other`."""
        return self._run(self._calls.txn(when, then, other, timeout=timeout))

    def compact(self, revision: int, *, physical: bool = False, timeout: Timeout = ...) -> None:
        """Discard the history before a revision. `physical` waits until it is deleted from the database."""
        return self._run(self._calls.compact(revision, physical=physical, timeout=timeout))

    def grant_lease(self, ttl: int, *, id: int = 0, timeout: Timeout = ...) -> int:
        """Grant a lease of `ttl` seconds and return its ID. Unlike `lease`, this does not keep it alive."""
        return self._run(self._calls.grant_lease(ttl, id=id, timeout=timeout))

    def revoke_lease(self, lease: LeaseId, *, timeout: Timeout = ...) -> None:
        """Revoke a lease, which deletes its keys. Raises LeaseNotFound."""
        return self._run(self._calls.revoke_lease(lease, timeout=timeout))

    def renew_lease(self, lease: LeaseId, *, timeout: Timeout = ...) -> int:
        """Renew a lease once, and return its TTL in seconds. Raises LeaseNotFound."""
        return self._run(self._calls.renew_lease(lease, timeout=timeout))

    def keep_alive_once(self, lease: LeaseId, *, timeout: Timeout = ...) -> rpc.LeaseKeepAliveResponse:
        """Renew a lease once, and return the raw response. Its TTL is 0 if the lease does not exist."""
        return self._run(self._calls.keep_alive_once(lease, timeout=timeout))

    def lease_info(self, lease: LeaseId, *, keys: bool = False, timeout: Timeout = ...) -> LeaseInfo:
        """A lease's remaining TTL, and optionally its keys. Raises LeaseNotFound."""
        return self._run(self._calls.lease_info(lease, keys=keys, timeout=timeout))

    def leases(self, *, timeout: Timeout = ...) -> tuple[int, ...]:
        """The IDs of all leases."""
        return self._run(self._calls.leases(timeout=timeout))

    def members(self, *, serializable: bool = False, timeout: Timeout = ...) -> tuple[Member, ...]:
        """The members of the cluster. `serializable` reads one member's local list, without a quorum."""
        return self._run(self._calls.members(serializable=serializable, timeout=timeout))

    def add_member(self, peer_urls: str | Sequence[str], *, learner: bool = False, timeout: Timeout = ...) -> Member:
        """Add a member; start it afterwards. A learner does not vote until it is promoted."""
        return self._run(self._calls.add_member(peer_urls, learner=learner, timeout=timeout))

    def remove_member(self, id: int, *, timeout: Timeout = ...) -> None:
        """Remove a member permanently."""
        return self._run(self._calls.remove_member(id, timeout=timeout))

    def update_member(self, id: int, peer_urls: str | Sequence[str], *, timeout: Timeout = ...) -> None:
        """Change a member's peer URLs."""
        return self._run(self._calls.update_member(id, peer_urls, timeout=timeout))

    def promote_member(self, id: int, *, timeout: Timeout = ...) -> None:
        """Promote a learner to a voter, once it has caught up."""
        return self._run(self._calls.promote_member(id, timeout=timeout))

    def status(self, endpoint: str | None = None, *, timeout: Timeout = ...) -> Status:
        """The status of the member at `endpoint`, or of the current one."""
        return self._run(self._calls.status(endpoint, timeout=timeout))

    def hash_keys(self, endpoint: str | None = None, *, revision: int = 0, timeout: Timeout = ...) -> StoreHash:
        """The hash of a member's keys, at a revision or at its newest."""
        return self._run(self._calls.hash_keys(endpoint, revision=revision, timeout=timeout))

    def defragment(self, endpoint: str | None = None, *, timeout: Timeout = None) -> None:
        """Defragment a member's database to free disk space. By default there is no timeout."""
        return self._run(self._calls.defragment(endpoint, timeout=timeout))

    def snapshot(
        self, path: str | os.PathLike[str], endpoint: str | None = None, *, timeout: Timeout = None
    ) -> Snapshot:
        """Save a snapshot, which `etcdutl` and `kvorumutl` can restore. The file appears once its checksum is
        verified."""
        return self._run_in_loop(self._calls.snapshot(path, endpoint, timeout=timeout))

    def alarms(self, *, timeout: Timeout = ...) -> tuple[Alarm, ...]:
        """The active alarms."""
        return self._run(self._calls.alarms(timeout=timeout))

    def disarm(self, *, timeout: Timeout = ...) -> tuple[Alarm, ...]:
        """Disarm all alarms and return them. Remove their causes first."""
        return self._run(self._calls.disarm(timeout=timeout))

    def move_leader(self, to: int, *, timeout: Timeout = ...) -> None:
        """Transfer leadership to the member with this ID. Raises NotLeader if no endpoint is the leader."""
        return self._run(self._calls.move_leader(to, timeout=timeout))

    def enable_auth(self, *, timeout: Timeout = ...) -> None:
        """Enable authentication. This requires a user `root` with the role `root`."""
        return self._run(self._calls.enable_auth(timeout=timeout))

    def disable_auth(self, *, timeout: Timeout = ...) -> None:
        """Disable authentication: every client gets full access."""
        return self._run(self._calls.disable_auth(timeout=timeout))

    def auth_enabled(self, *, timeout: Timeout = ...) -> bool:
        """Whether authentication is enabled."""
        return self._run(self._calls.auth_enabled(timeout=timeout))

    def users(self, *, timeout: Timeout = ...) -> tuple[str, ...]:
        """The names of all users."""
        return self._run(self._calls.users(timeout=timeout))

    def add_user(self, name: str, password: str | None = None, *, timeout: Timeout = ...) -> None:
        """Add a user. Without a password, the user authenticates by a client certificate's common name."""
        return self._run(self._calls.add_user(name, password, timeout=timeout))

    def delete_user(self, name: str, *, timeout: Timeout = ...) -> None:
        """Delete a user."""
        return self._run(self._calls.delete_user(name, timeout=timeout))

    def change_password(self, name: str, password: str, *, timeout: Timeout = ...) -> None:
        """Change a user's password. Raises AuthError for a user who was added without one, except at etcd."""
        return self._run(self._calls.change_password(name, password, timeout=timeout))

    def roles_of(self, user: str, *, timeout: Timeout = ...) -> tuple[str, ...]:
        """The roles that a user has."""
        return self._run(self._calls.roles_of(user, timeout=timeout))

    def grant_role(self, user: str, role: str, *, timeout: Timeout = ...) -> None:
        """Grant a role to a user."""
        return self._run(self._calls.grant_role(user, role, timeout=timeout))

    def revoke_role(self, user: str, role: str, *, timeout: Timeout = ...) -> None:
        """Revoke a role from a user."""
        return self._run(self._calls.revoke_role(user, role, timeout=timeout))

    def roles(self, *, timeout: Timeout = ...) -> tuple[str, ...]:
        """The names of all roles."""
        return self._run(self._calls.roles(timeout=timeout))

    def add_role(self, name: str, *, timeout: Timeout = ...) -> None:
        """Add a role without permissions."""
        return self._run(self._calls.add_role(name, timeout=timeout))

    def delete_role(self, name: str, *, timeout: Timeout = ...) -> None:
        """Delete a role, and revoke it from all users."""
        return self._run(self._calls.delete_role(name, timeout=timeout))

    def permissions(self, role: str, *, timeout: Timeout = ...) -> tuple[Permission, ...]:
        """The permissions of a role."""
        return self._run(self._calls.permissions(role, timeout=timeout))

    def allow(
        self,
        role: str,
        access: Access,
        key: Text | None = None,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        timeout: Timeout = ...,
    ) -> None:
        """Grant a role permission to read or write a key or a range."""
        return self._run(self._calls.allow(role, access, key, prefix=prefix, start=start, end=end, timeout=timeout))

    def forbid(
        self,
        role: str,
        key: Text | None = None,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        timeout: Timeout = ...,
    ) -> None:
        """Revoke the permission that `allow` granted for exactly this key or range."""
        return self._run(self._calls.forbid(role, key, prefix=prefix, start=start, end=end, timeout=timeout))

    def keyspaces(self, name: str | None = None, *, timeout: Timeout = ...) -> tuple[Keyspace, ...]:
        """The named keyspaces, by name. If a name has several copies, the one that serves clients comes first."""
        return self._run(self._calls.keyspaces(name, timeout=timeout))

    def create_keyspace(self, name: str, settings: KeyspaceSettings | None = None, *, timeout: Timeout = ...) -> None:
        """Create an empty keyspace, by default with a quota of 2 GiB and no auto-compaction. Raises Refused if the
        name is in use, also by a keyspace that has moved to another cluster."""
        return self._run(self._calls.create_keyspace(name, settings, timeout=timeout))

    def update_keyspace(self, name: str, settings: KeyspaceSettings, *, timeout: Timeout = ...) -> None:
        """Change the settings that are not None; revocations always stay. Raises Refused unless the keyspace is
        active."""
        return self._run(self._calls.update_keyspace(name, settings, timeout=timeout))
