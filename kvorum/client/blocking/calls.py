"""Calls for those who block; written by ops/blocking_calls.py."""

from __future__ import annotations

import os
from collections.abc import Coroutine, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeVar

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

T = TypeVar("T")


class BlockingCalls:
    """Each raises EtcdError; `timeout` is in seconds, the client's own unless given."""

    @cached_property
    def _calls(self) -> FastPathCalls | AsyncClient:
        """What makes the calls."""
        raise NotImplementedError

    def _run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """What a call gives that can begin in any thread."""
        raise NotImplementedError

    def _run_in_loop(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """What one gives that needs an event loop from the beginning."""
        raise NotImplementedError

    def get(
        self, key: Text, *, revision: int = 0, serializable: bool = False, timeout: Timeout = ...
    ) -> KeyValue | None:
        """A key as it is, or was at `revision`; None if it does not exist. `serializable`: from the member that is
        asked, as new as that is, also while the cluster has no leader."""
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
        """All keys with a prefix, or from `start` on and before `end`, in one reply."""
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
        """Write a key. With `if_revision` only while that is its `mod_revision` (0: it does not exist), with `if_value`
        only while it has that value; else raises Conflict."""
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
        """Delete a key, or a range. The guards are those of `put`, and go with a single key."""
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
        """If all conditions hold do `then`, else `other`, at one revision."""
        return self._run(self._calls.txn(when, then, other, timeout=timeout))

    def compact(self, revision: int, *, physical: bool = False, timeout: Timeout = ...) -> None:
        """Forget the history before a revision. `physical`: return when the database is done with it."""
        return self._run(self._calls.compact(revision, physical=physical, timeout=timeout))

    def grant_lease(self, ttl: int, *, id: int = 0, timeout: Timeout = ...) -> int:
        """Make a lease of `ttl` seconds and give its number. Nobody renews it: see `lease` for one that is."""
        return self._run(self._calls.grant_lease(ttl, id=id, timeout=timeout))

    def revoke_lease(self, lease: LeaseId, *, timeout: Timeout = ...) -> None:
        """End a lease and delete its keys. Raises LeaseNotFound if it is gone."""
        return self._run(self._calls.revoke_lease(lease, timeout=timeout))

    def renew_lease(self, lease: LeaseId, *, timeout: Timeout = ...) -> int:
        """Renew a lease once; gives the seconds it has now. Raises LeaseNotFound."""
        return self._run(self._calls.renew_lease(lease, timeout=timeout))

    def keep_alive_once(self, lease: LeaseId, *, timeout: Timeout = ...) -> rpc.LeaseKeepAliveResponse:
        """Renew a lease once; the API's reply, whose TTL is 0 when the lease is gone."""
        return self._run(self._calls.keep_alive_once(lease, timeout=timeout))

    def lease_info(self, lease: LeaseId, *, keys: bool = False, timeout: Timeout = ...) -> LeaseInfo:
        """How long a lease has, and on wish its keys. Raises LeaseNotFound."""
        return self._run(self._calls.lease_info(lease, keys=keys, timeout=timeout))

    def leases(self, *, timeout: Timeout = ...) -> tuple[int, ...]:
        """The numbers of all leases."""
        return self._run(self._calls.leases(timeout=timeout))

    def members(self, *, serializable: bool = False, timeout: Timeout = ...) -> tuple[Member, ...]:
        """The members of the cluster. `serializable`: as the member that is asked knows them."""
        return self._run(self._calls.members(serializable=serializable, timeout=timeout))

    def add_member(self, peer_urls: str | Sequence[str], *, learner: bool = False, timeout: Timeout = ...) -> Member:
        """Make room for a member, which is started afterwards. A learner has no vote until it is promoted."""
        return self._run(self._calls.add_member(peer_urls, learner=learner, timeout=timeout))

    def remove_member(self, id: int, *, timeout: Timeout = ...) -> None:
        """Take a member out for good."""
        return self._run(self._calls.remove_member(id, timeout=timeout))

    def update_member(self, id: int, peer_urls: str | Sequence[str], *, timeout: Timeout = ...) -> None:
        """Give a member other peer URLs."""
        return self._run(self._calls.update_member(id, peer_urls, timeout=timeout))

    def promote_member(self, id: int, *, timeout: Timeout = ...) -> None:
        """Give a learner a vote, once it has caught up."""
        return self._run(self._calls.promote_member(id, timeout=timeout))

    def status(self, endpoint: str | None = None, *, timeout: Timeout = ...) -> Status:
        """How one member is: that at `endpoint`, or the one in use."""
        return self._run(self._calls.status(endpoint, timeout=timeout))

    def hash_keys(self, endpoint: str | None = None, *, revision: int = 0, timeout: Timeout = ...) -> StoreHash:
        """The hash of a member's keys, at a revision or at its newest."""
        return self._run(self._calls.hash_keys(endpoint, revision=revision, timeout=timeout))

    def defragment(self, endpoint: str | None = None, *, timeout: Timeout = None) -> None:
        """Have a member give free space of its database back. It may take long, so there is no deadline by itself."""
        return self._run(self._calls.defragment(endpoint, timeout=timeout))

    def snapshot(
        self, path: str | os.PathLike[str], endpoint: str | None = None, *, timeout: Timeout = None
    ) -> Snapshot:
        """Copy a member's database into a file, which `etcdutl` and `kvorumutl` restore. The file appears when it is
        whole and its hash is right."""
        return self._run_in_loop(self._calls.snapshot(path, endpoint, timeout=timeout))

    def alarms(self, *, timeout: Timeout = ...) -> tuple[Alarm, ...]:
        """What is wrong with members."""
        return self._run(self._calls.alarms(timeout=timeout))

    def disarm(self, *, timeout: Timeout = ...) -> tuple[Alarm, ...]:
        """End all alarms, once their reasons are gone; gives those that it ended."""
        return self._run(self._calls.disarm(timeout=timeout))

    def move_leader(self, to: int, *, timeout: Timeout = ...) -> None:
        """Have the leader give its office to a member, by id. Raises NotLeader if no endpoint leads to the leader."""
        return self._run(self._calls.move_leader(to, timeout=timeout))

    def enable_auth(self, *, timeout: Timeout = ...) -> None:
        """From now on everybody must log in. There must be a user `root` with the role `root`."""
        return self._run(self._calls.enable_auth(timeout=timeout))

    def disable_auth(self, *, timeout: Timeout = ...) -> None:
        """From now on everybody may do everything."""
        return self._run(self._calls.disable_auth(timeout=timeout))

    def auth_enabled(self, *, timeout: Timeout = ...) -> bool:
        """Whether everybody must log in."""
        return self._run(self._calls.auth_enabled(timeout=timeout))

    def users(self, *, timeout: Timeout = ...) -> tuple[str, ...]:
        """The names of all users."""
        return self._run(self._calls.users(timeout=timeout))

    def add_user(self, name: str, password: str | None = None, *, timeout: Timeout = ...) -> None:
        """Add a user; without a password it logs in by a certificate with its name."""
        return self._run(self._calls.add_user(name, password, timeout=timeout))

    def delete_user(self, name: str, *, timeout: Timeout = ...) -> None:
        """Delete a user."""
        return self._run(self._calls.delete_user(name, timeout=timeout))

    def change_password(self, name: str, password: str, *, timeout: Timeout = ...) -> None:
        """Give a user another password."""
        return self._run(self._calls.change_password(name, password, timeout=timeout))

    def roles_of(self, user: str, *, timeout: Timeout = ...) -> tuple[str, ...]:
        """The roles that a user has."""
        return self._run(self._calls.roles_of(user, timeout=timeout))

    def grant_role(self, user: str, role: str, *, timeout: Timeout = ...) -> None:
        """Give a user a role."""
        return self._run(self._calls.grant_role(user, role, timeout=timeout))

    def revoke_role(self, user: str, role: str, *, timeout: Timeout = ...) -> None:
        """Take a role from a user."""
        return self._run(self._calls.revoke_role(user, role, timeout=timeout))

    def roles(self, *, timeout: Timeout = ...) -> tuple[str, ...]:
        """The names of all roles."""
        return self._run(self._calls.roles(timeout=timeout))

    def add_role(self, name: str, *, timeout: Timeout = ...) -> None:
        """Add a role, which may do nothing yet."""
        return self._run(self._calls.add_role(name, timeout=timeout))

    def delete_role(self, name: str, *, timeout: Timeout = ...) -> None:
        """Delete a role, and take it from all users."""
        return self._run(self._calls.delete_role(name, timeout=timeout))

    def permissions(self, role: str, *, timeout: Timeout = ...) -> tuple[Permission, ...]:
        """What a role may do."""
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
        """Let a role read or write a key or a range."""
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
        """Take back what `allow` has given for exactly this key or range."""
        return self._run(self._calls.forbid(role, key, prefix=prefix, start=start, end=end, timeout=timeout))
