"""The proxy's connection to one cluster: logs in as an operator, polls revocations and the catalog, shares rates."""

from __future__ import annotations

import asyncio
import random
import secrets
import time
from collections.abc import Callable, Collection
from enum import Enum, auto
from functools import partial
from math import inf
from typing import Final

from kvorum.base.backoff import Backoff
from kvorum.base.protocol import keyspaces
from kvorum.base.protocol.released_names import ReleasedList, read_released
from kvorum.base.telemetry.log import Logger
from kvorum.base.tenancy.tenant_settings import has_rate_limit
from kvorum.base.tenancy.time_slices import TimeSlices
from kvorum.base.upstream.endpoints import Endpoints
from kvorum.base.upstream.login import is_login_error
from kvorum.base.upstream.prober import HealthProber
from kvorum.base.upstream.upstream import PendingCall, Upstream
from kvorum.base.wire.admission.output import Output
from kvorum.base.wire.grpc.reply_budget import ReplyBudget
from kvorum.client.exceptions import EtcdError
from kvorum.client.operator_api import LIST, SHARE_RATES
from kvorum.errors import NOT_ACTIVE_MESSAGES, Code
from kvorum.pb.operator_pb2 import Catalog, ListRequest
from kvorum.proxy.operator.login import Operator
from kvorum.proxy.operator.own_calls import OwnCore, sync_endpoints, wait_at_most
from kvorum.proxy.settings.config import ProxyConfig
from kvorum.proxy.settings.dialing import dial_options
from kvorum.proxy.settings.namespaces_file import ClusterEntry
from kvorum.proxy.tenants.routing import Copy, Route
from kvorum.proxy.tenants.shares import URGENT_REPORT_S, SharePool

POLL_S: Final = 1.0
URGENT_POLL_S: Final = 0.02
"""The interval for keyspaces whose calls are being rejected."""
POLL_BACKOFF: Final = Backoff(URGENT_POLL_S, POLL_S)
"""The least interval between polls, which grows while they fail."""


_ROOT_CHECK: Final = LIST, ListRequest(names=[""])

_NO_OPERATOR: Final = "no operator login is set by --operator-user or the namespaces file"
_NO_SUPPORT: Final = "a proxy's credential requires kvorum's members, with --client-cert-auth"


class PollState(Enum):
    """The result of a cluster's last poll."""

    PENDING = auto()
    """The first poll has not finished."""
    SUCCEEDED = auto()
    FAILED = auto()


class _ClusterUpstream(Upstream):
    """One keyspace's rejection says nothing about the endpoint."""

    serves_any_keyspace = True

    def retry_if_safe(self, pending_call: PendingCall, text: str = "") -> bool:
        return text not in NOT_ACTIVE_MESSAGES and super().retry_if_safe(pending_call, text)

    def on_rejection(self, endpoint: object) -> None:
        """The keyspace's transport looks for the active copy."""

    def _is_idempotent(self, path: str) -> bool:
        return super()._is_idempotent(keyspaces.route_of(path).removeprefix(keyspaces.ROUTES))


class Cluster:
    """`on_change` gets the names whose copies have changed, or None if any route may be affected.

    With `operator`, it is the cluster of the default keyspace. Only its revocations are read, on that one's connection.
    """

    def __init__(
        self,
        entry: ClusterEntry,
        config: ProxyConfig,
        logger: Logger,
        output: Output,
        on_change: Callable[[Collection[str] | None], None],
        on_revoked: Callable[[], None],
        operator: Operator | None = None,
    ) -> None:
        loop = self._loop = asyncio.get_running_loop()
        self.entry = entry
        self._logger = logger
        self._on_change = on_change
        self._reads_catalog = operator is None
        if operator is None:
            options = dial_options(config, logger, entry.tls, is_shared=True)
            upstream = _ClusterUpstream(Endpoints(entry.endpoints, random.choice), options, logger)
            operator = Operator(upstream, entry.name, logger, as_proxy=config.has_credentials)
            operator.check = _ROOT_CHECK
        self.operator = operator
        self.upstream = operator.upstream
        self._core: OwnCore = operator
        """Makes the polls."""
        if config.has_credentials and not self._reads_catalog:  # a login that serves the registration may not be root
            self._core = OwnCore(self.upstream, operator.timeout_s, as_proxy=True)
        self.budget = ReplyBudget(loop.call_later, output)
        """Per cluster, because a read from a hung cluster keeps its slot."""
        self.time_slices = TimeSlices(loop.call_soon, time.monotonic)
        self.copies: dict[str, list[Copy]] = {}
        """By name. They stay while the cluster is unreachable."""
        self.poll_state = PollState.PENDING
        self.error = ""
        """The error of the last poll, if that has failed."""
        self.id = 0
        self._read_at = -inf
        """The start of the last successful poll of all entries."""
        self._must_read_since = 0.0
        self.holds_calls = self._reads_catalog
        """Whether its calls wait for its revocations."""
        self.read_after: int | None = None
        """The number of interruptions before the revocations were last read."""
        self._has_credentials = config.has_credentials
        self._no_login_text = _NO_SUPPORT if config.has_credentials else _NO_OPERATOR
        self.revoked: frozenset[bytes] = frozenset()
        """The digests of the certificates that the cluster has revoked."""
        self.revoked_names: frozenset[str] = frozenset()
        self.released = ReleasedList()
        """A change replaces it, and calls `on_revoked`."""
        self._identities_digest = 1  # 0 means "none", and the first poll must replace inherited revocations
        self._on_revoked = on_revoked
        self._digest: int | None = None
        self._all_polled_at = 0.0
        self._polled_at: dict[str, float] = {}  # the names polled since then
        self._urgent: set[str] = set()
        self._wake = asyncio.Event()
        if not self._reads_catalog:
            self.upstream.search.may_resend = partial(self.may_send, is_write=True)
            self.upstream.add_change_listener(self._wake.set)
        self._serves_catalog = config.serve_keyspaces
        self._has_rate_limits = asyncio.Event()
        self._share_wake = asyncio.Event()
        self.shares = SharePool(secrets.randbits(63) + 1, loop.time, self._share_wake.set)
        self.prober = HealthProber(self.upstream)
        self._sync_interval_s = config.endpoints_auto_sync_interval_s

    def refresh(self, name: str) -> None:
        """Polls this keyspace's entries without waiting for the interval."""
        self._urgent.add(name)
        self._wake.set()

    def read_again(self) -> None:
        """Polls all entries without waiting for the interval. `has_been_read` is false until that has succeeded."""
        self._must_read_since = self._loop.time()
        self._wake.set()

    @property
    def has_been_read(self) -> bool:
        """Whether a poll of all entries has succeeded, and has begun after the last call of `read_again`."""
        return self._read_at >= self._must_read_since

    def may_send(self, *, is_write: bool) -> bool:
        """Whether the revocations are known. After an interruption only writes wait: reads may need no quorum."""
        if self.read_after == self.upstream.interruptions or not self.holds_calls:
            return True
        return not is_write and self.read_after is not None

    def is_outdated(self, name: str, since: float) -> bool:
        """Whether the cluster responds, but no poll of this keyspace that began after `since` has finished."""
        return self.poll_state is PollState.SUCCEEDED and self._polled_at.get(name, self._all_polled_at) < since

    @property
    def has_no_catalog(self) -> bool:
        """Whether it is etcd, or a proxy."""
        return self.error == keyspaces.UNSUPPORTED

    async def run(self) -> None:
        """Polls until cancelled, and then disconnects."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self.poll_forever())
                tasks.create_task(self._share_forever())
                if self._sync_interval_s > 0:
                    tasks.create_task(sync_endpoints(self.operator, self._sync_interval_s, self._logger))
        finally:
            self.prober.close()
            await self.upstream.close()

    async def poll_forever(self) -> None:
        due_at = 0.0
        backoff_s = POLL_BACKOFF.first_s
        lacks_login = False
        while True:
            names = self._urgent
            self._urgent = set()
            self._wake.clear()
            was_current = self.read_after == self.upstream.interruptions
            if not (names and was_current and self.has_been_read) or self._loop.time() >= due_at:
                names = set()
                due_at = self._loop.time() + POLL_S
            started_at = self._loop.time()
            error = await self._poll(names)
            was_read = self.has_been_read
            if not (names or error):
                self._read_at = started_at
            if names:
                self._polled_at |= dict.fromkeys(names, started_at)
            else:
                self._all_polled_at = started_at
                self._polled_at = {}
                # Without credentials, the login is optional for the default keyspace, and no wait would supply it.
                lacks_login = not self._has_credentials and (is_login_error(error) or (lacks_login and bool(error)))
                if error in ("", keyspaces.UNSUPPORTED) or lacks_login:
                    self.read_after = self.upstream.interruptions
            if self._record_poll(error) or not ((was_current and was_read) or error):
                self._on_change(None)
            backoff_s = POLL_BACKOFF.after(backoff_s) if self.error else POLL_BACKOFF.first_s
            await asyncio.sleep(max(URGENT_POLL_S, started_at + backoff_s - self._loop.time()))
            await wait_at_most(self._wake, due_at - self._loop.time())

    async def _share_forever(self) -> None:
        """Runs beside the polls, so that an election delays neither."""
        await self._has_rate_limits.wait()
        due_at = 0.0
        last_error = ""
        while True:
            self._share_wake.clear()
            only_urgent = self._loop.time() < due_at
            if not only_urgent:
                due_at = self._loop.time() + POLL_S
            error = await self._share_rates(only_urgent)
            if error and error != last_error and not self.error:
                self._logger.warn("cannot share rate limits with other proxies", cluster=self.entry.name, error=error)
            last_error = error
            await asyncio.sleep(URGENT_REPORT_S)
            await wait_at_most(self._share_wake, due_at - self._loop.time())

    async def _share_rates(self, only_urgent: bool) -> str:
        """Returns the error, if any."""
        try:
            for request, rates in self.shares.take_requests(only_urgent=only_urgent):
                self.shares.on_response(rates, await self.operator.call(SHARE_RATES, request))
        except EtcdError as error:
            return error.message
        except ValueError as error:
            return f"malformed response: {error}"
        return ""

    async def _poll(self, names: set[str]) -> str:
        """Returns the error, if any."""
        self.operator.set_account(account := self.entry.operator)
        try:
            await self._read_catalog(names)
            if self._core.token:  # a reloaded operator must be able to poll too
                self.operator.check = _ROOT_CHECK
        except EtcdError as error:
            if is_login_error(error.message) and account is None:
                return f"{error.message}; {self._no_login_text}"
            if is_login_error(error.message) and self._core is not self.operator:
                self._core = self.operator
                return await self._poll(names)
            return keyspaces.UNSUPPORTED if error.code == Code.UNIMPLEMENTED else error.message
        except ValueError as error:
            return f"malformed response: {error}"
        return ""

    def _record_poll(self, error: str) -> bool:
        """Records and logs a poll's result. Returns whether it differs from the previous one."""
        previous = self.poll_state
        if previous is not PollState.PENDING and error == self.error:
            return False
        self.poll_state = PollState.FAILED if error else PollState.SUCCEEDED
        self.error = error
        if error:
            self._logger.warn("cannot read the catalog of a cluster", cluster=self.entry.name, error=error)
        elif previous is PollState.FAILED or self._reads_catalog:
            self._logger.info("read the catalog of a cluster", cluster=self.entry.name, keyspaces=len(self.copies))
        return True

    async def _read_catalog(self, names: set[str]) -> None:
        """Reads the entries with these names, or all."""
        names = names if self._reads_catalog else {""}
        request = ListRequest(names=names) if names else ListRequest(known_digest=self._digest, changes_only=True)
        request.known_identities = self._identities_digest
        first = await self._core.call(LIST, request)
        self.id = first.header.cluster_id
        if first.HasField("identities"):
            self.revoked = frozenset(entry.digest for entry in first.identities.revoked_certificates)
            self.revoked_names = frozenset(first.identities.revoked_names)
            self._identities_digest = first.identities_digest
            self._on_revoked()
        if not names and first.digest == self._digest:
            await self._read_released(first)
            return
        is_complete = not names
        names = names or set(first.changed_names)
        copies_by_name, last = await self._read_pages(first, names)
        await self._read_released(last)  # before the copies, so that a name is released when it loses its keyspace
        changed = self._store_copies(copies_by_name, names)
        if is_complete:
            # Later pages may be newer. Changes since the first could undo them without a change of the digest.
            self._digest = first.digest if last.digest == first.digest else None
        elif changed:
            self._digest = None
        self._on_change(changed)

    async def _read_released(self, page: Catalog) -> None:
        """Reads the released names if this page shows that they have changed."""
        if page.released_digest != self.released.digest:
            self.released = await read_released(partial(self._core.call, LIST), self.released)
            self._on_revoked()

    async def _read_pages(self, page: Catalog, names: set[str]) -> tuple[dict[str, list[Copy]], Catalog]:
        """Returns the copies in this page and all that follow it, and the last page."""
        copies_by_name: dict[str, list[Copy]] = {}
        while True:
            for entry in (item.entry for item in page.keyspaces):
                route = Route(self.entry.name, page.header.cluster_id, entry.id, entry.lineage, entry.epoch)
                copy = Copy(route, entry.state, entry.version, entry.settings.SerializeToString())
                copies_by_name.setdefault(entry.name, []).append(copy)
                if self._serves_catalog and has_rate_limit(entry.settings):
                    self._has_rate_limits.set()
            if not (page.more and page.keyspaces):
                return copies_by_name, page
            request = ListRequest(names=names, after_id=page.keyspaces[-1].entry.id)
            page = await self._core.call(LIST, request)

    def _store_copies(self, copies_by_name: dict[str, list[Copy]], names: set[str]) -> list[str]:
        """Replaces the known copies of these names, or of all, and returns the names whose copies have changed."""
        changed = [
            name
            for name in names or {*copies_by_name, *self.copies}
            if copies_by_name.get(name) != self.copies.get(name)
        ]
        for name in changed:
            if name in copies_by_name:
                self.copies[name] = copies_by_name[name]
            else:
                del self.copies[name]
        return changed
