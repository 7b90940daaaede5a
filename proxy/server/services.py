"""Assembles the proxy's gRPC services.

A call passes through its caller's namespace and limits, then its keyspace's cache and key leasing, to the upstream.
"""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from kvorum.base.protocol.methods import AUTHENTICATE, LEASE_GRANT, LEASE_REVOKE
from kvorum.base.telemetry.log import MUTED, Logger
from kvorum.base.telemetry.series import MetricValues, sum_metrics
from kvorum.base.upstream.upstream import Upstream
from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.routes import UnaryHandler
from kvorum.client.leasing.guards import LeasingKeys
from kvorum.client.leasing.transport import LeasingTransport
from kvorum.pb.clients_pb2 import ServerProcess
from kvorum.pb.rpc_pb2 import AuthenticateRequest
from kvorum.proxy.callers.call_log import CallLog
from kvorum.proxy.callers.resolver import Callers
from kvorum.proxy.forward.pools import Pools
from kvorum.proxy.keyspaces.backend import UNARY_PATHS
from kvorum.proxy.keyspaces.service import KeyspaceService
from kvorum.proxy.metrics.definitions import Measure
from kvorum.proxy.operator.login import LeasingLog, Operator, endpoints_operator
from kvorum.proxy.operator.member_list import MemberList
from kvorum.proxy.operator.own_calls import OwnCore, Spawn, sync_endpoints
from kvorum.proxy.operator.registration import Registration, Registry, encode_registration
from kvorum.proxy.operator.reports import ProxyWatches, Reporter
from kvorum.proxy.operator.siblings import Siblings
from kvorum.proxy.operator.usage_tracking import UsageTracker
from kvorum.proxy.server.tenancy import TenantService
from kvorum.proxy.server.worker_context import WorkerContext
from kvorum.proxy.settings.credentials import read_credential
from kvorum.proxy.tenants.shared_usage import SharedUsage
from kvorum.proxy.tenants.tenants import Tenants
from kvorum.proxy.tenants.tokens import Tokens
from kvorum.server.clients.denials import DenialLog
from kvorum.server.clients.renewals import note_grant
from kvorum.server.clients.scan import ClientScanner

if TYPE_CHECKING:
    from kvorum.proxy.callers.audit import ProxyAuditor
    from kvorum.server.audit.log import AuditLog


class Services:
    def __init__(
        self,
        worker: WorkerContext,
        upstream: Upstream,
        spawn: Spawn,
        logger: Logger,
        status: Callable[[], ServerProcess] | None = None,
        hosts: Callable[[], tuple[str, ...]] = tuple,
    ) -> None:
        """With `status`, the worker reports to the clusters. `hosts` are those of its credential."""
        config = worker.config
        loop = asyncio.get_running_loop()
        self._worker = worker
        self._spawn = spawn
        self._logger = logger
        # Only one worker logs the operator's logins, since all get the same errors.
        login_logger = logger if worker.index == 0 else MUTED
        self._operator = Operator(upstream, "--endpoints", login_logger, as_proxy=config.has_credentials)
        self._operator.set_account(endpoints_operator(config, worker.namespaces))
        upstream.add_change_listener(self._operator.cancel_streams)
        if config.endpoints_auto_sync_interval_s > 0:
            core = OwnCore(upstream, None, as_proxy=True) if config.has_credentials else self._operator
            spawn(sync_endpoints(core, config.endpoints_auto_sync_interval_s, logger))

        # Caller identification.
        self._shared_usage: SharedUsage | None = None
        if worker.namespaces is not None and worker.run_dir is not None:
            self._shared_usage = SharedUsage(f"{worker.run_dir}/tenants", worker.index, config.workers)
        tenants = Tenants(loop.time, self._shared_usage, serves_catalog=config.serve_keyspaces)
        tokens = Tokens(upstream)
        self.callers = Callers(
            os.fsencode(config.namespace),
            None if worker.namespaces is None else tenants,
            tokens,
            has_credentials=config.has_credentials,
        )

        # Keyspaces.
        self.leasing: LeasingTransport | None = None
        if config.leasing_prefix:
            self.leasing = LeasingTransport(
                upstream,
                LeasingKeys(os.fsencode(config.namespace), os.fsencode(config.leasing_prefix)),
                now=time.monotonic,  # the loop's clock lags after a pause, when ownership may have expired
                call_later=loop.call_later,
                logger=LeasingLog(logger),
            )
        self.pool = MemoryPool(loop.call_later, loop.time)
        pools = self.pools = Pools(self.pool)
        self._registration: Registration | None = None
        self.siblings = None if status is None else Siblings(upstream, status, hosts, spawn)
        keyspaces = self.keyspaces = KeyspaceService(
            config,
            worker.index,
            worker.run_dir,
            self._operator,
            self.leasing,
            self.callers,
            tenants,
            pools,
            spawn,
            logger,
            self._member_list() if config.advertise_client_url else None,
        )
        backend = keyspaces.routes.default
        self.unary, self.streams = {path: backend.unary[path] for path in UNARY_PATHS}, backend.streams
        self.scanner = ClientScanner(pools.renewals, lambda: ProxyWatches(keyspaces.routes.hubs))
        self._stop_callbacks: list[Callable[[], None]] = [keyspaces.stop, self.scanner.close]
        """Close long-lived streams at shutdown, so that their clients reconnect elsewhere."""
        self.reload: Callable[[], None] = lambda: None
        self.reload_error: Callable[[], str] = str
        self._metric_sources: list[Measure] = [keyspaces.metrics, pools.metrics, self.scanner.metrics]
        """Metric sources besides the transport. Every name must be in `metrics.SERIES`."""

        if worker.namespaces is not None:
            if status is not None:
                keyspaces.connections.new_reporter = partial(
                    Reporter, scanner=self.scanner, status=status, logger=logger
                )
            callers, tracker = self.callers.for_keyspace(""), UsageTracker(upstream, spawn, logger)
            tenancy = TenantService(worker, tenants, tokens, callers, keyspaces, self._operator, tracker)
            backend.unary[AUTHENTICATE] = tenancy.authenticate
            backend.unary[LEASE_REVOKE] = tenancy.guard_revoke(backend.unary[LEASE_REVOKE])
            self.unary = {path: keyspaces.dispatcher.unary(path) for path in UNARY_PATHS}
            self.streams = {path: keyspaces.dispatcher.stream(path) for path in backend.streams}
            self._stop_callbacks.append(tenancy.stop)
            if config.namespaces_file:
                self.reload, self.reload_error = tenancy.reload, lambda: tenancy.reload_error
            self._metric_sources.append(tenancy.metrics)

        if self.leasing is not None:
            self._metric_sources.append(self.leasing.metrics)
            self.leasing.start()
        if config.has_credentials:
            self.unary[AUTHENTICATE] = partial(_note_login, self.unary[AUTHENTICATE])
            self.unary[LEASE_GRANT] = partial(_note_grant, self.unary[LEASE_GRANT])
        self._audit_log: AuditLog | None = None
        self.denials = DenialLog(logger, loop.time, self._add_auditing(tokens))
        if config.log_calls:
            self._add_call_log(CallLog(logger, loop.time))

    def _add_auditing(self, tokens: Tokens) -> ProxyAuditor | None:
        """Opens the audit log, if one is configured, and makes every handler write to it."""
        config = self._worker.config
        if config.audit is None:
            return None
        from kvorum.proxy.callers.audit import ProxyAuditor
        from kvorum.server.audit.log import open_audit_log  # these are loaded only with the flag

        self._audit_log = open_audit_log(config.audit, "proxy", socket.gethostname(), self._logger)
        own_name = read_credential(config.upstream_tls.cert_file).name if config.has_credentials else ""
        auditor = ProxyAuditor(self._audit_log, self.callers, tokens, own_name)
        self.unary = auditor.wrap_unary(self.unary)
        self.streams = auditor.wrap_streams(self.streams)
        self._metric_sources.append(self._audit_log.metrics)
        return auditor

    def _add_call_log(self, log: CallLog) -> None:
        self.unary = {path: partial(log.unary, handler) for path, handler in self.unary.items()}
        self.streams = {path: partial(log.stream, opener) for path, opener in self.streams.items()}

    async def deregister(self) -> None:
        """Stop advertising this proxy, which keeps serving."""
        if self._registration is not None:
            await self._registration.stop()

    async def stop(self) -> None:
        """Close all streams, and release the registration and leased keys."""
        for stop in self._stop_callbacks:
            stop()
        released = asyncio.Event()
        if self.leasing is not None:
            self.leasing.stop(released.set)
        await self.deregister()
        if self.leasing is not None:
            await released.wait()

    def close(self) -> None:
        """Release resources after the last call has finished."""
        if self._shared_usage is not None:
            self._shared_usage.close()
        if self._audit_log is not None:
            self._audit_log.close()

    def metrics(self) -> MetricValues:
        return sum_metrics([measure() for measure in self._metric_sources])

    def _member_list(self) -> MemberList:
        """Builds the MemberList handler. The first worker registers on behalf of all workers."""
        config = self._worker.config
        name = socket.gethostname()
        address, registry = config.advertise_client_url, None
        if config.resolver_prefix:
            prefix = os.fsencode(f"{config.namespace}{config.resolver_prefix}/")
            registry = Registry(self._operator, prefix, self._logger)
            self._spawn(registry.run())
            if self._worker.index == 0:
                key, value = prefix + address.encode(), encode_registration(address, name)
                self._registration = Registration(
                    self._operator, key, value, config.resolver_ttl_s, self._spawn, self._logger
                )
                registry.on_deleted = self._registration.on_deleted
        return MemberList(config, name, registry, None if config.has_explicit_url else self.siblings)


def _note_grant(handler: UnaryHandler, call: ServerCall, head: Head, message: bytes) -> None:
    note_grant(call)
    handler(call, head, message)


def _note_login(handler: UnaryHandler, call: ServerCall, head: Head, message: bytes) -> None:
    """Remembers the user of a successful login, for the list of clients."""
    session = call.peer.session

    def on_end(code: int, _text: str) -> None:
        if not code:
            session.user = AuthenticateRequest.FromString(message).name

    call.observe().on_end.append(on_end)
    handler(call, head, message)
