"""Connects multi-tenancy to a proxy worker: loads the namespaces file, intercepts Authenticate and LeaseRevoke."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

from kvorum import errors
from kvorum.base.protocol.methods import AUTHENTICATE, LEASE_REVOKE, TIME_TO_LIVE
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.upstream.replies import parsing_callback
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.routes import UnaryHandler
from kvorum.errors import ApiError
from kvorum.pb.rpc_pb2 import (
    AuthenticateRequest,
    AuthenticateResponse,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)
from kvorum.proxy.callers.resolver import Caller, Callers
from kvorum.proxy.forward.calls import with_admission
from kvorum.proxy.keyspaces.service import KeyspaceService
from kvorum.proxy.namespaces.calls import parse_request
from kvorum.proxy.namespaces.lease import has_foreign_keys
from kvorum.proxy.operator.login import Operator, endpoints_operator
from kvorum.proxy.operator.usage_tracking import UsageTracker
from kvorum.proxy.server.worker_context import WorkerContext, load_namespaces_file
from kvorum.proxy.settings.namespaces_file import NamespacesFile
from kvorum.proxy.tenants.prefix.leases import check_leases_forever
from kvorum.proxy.tenants.tenant_record import TenantRecord, read_record, record_path, write_record
from kvorum.proxy.tenants.tenants import Tenants
from kvorum.proxy.tenants.tokens import Tokens


class TenantService:
    """One worker's tenancy service: serves Authenticate, guards LeaseRevoke and reloads the namespaces file."""

    def __init__(
        self,
        worker: WorkerContext,
        tenants: Tenants,
        tokens: Tokens,
        callers: Callers,
        keyspaces: KeyspaceService,
        operator: Operator,
        tracker: UsageTracker,
    ) -> None:
        assert worker.namespaces is not None
        self._config, self._is_first_worker = worker.config, worker.index == 0
        self._tenants, self._tokens, self._callers = tenants, tokens, callers
        self._keyspaces, self._operator, self._upstream = keyspaces, operator, operator.upstream
        self._tracker, self._logger = tracker, tracker.logger
        self._lease_checks = tracker.spawn(
            check_leases_forever(lambda: (item.leases for item in tenants.with_prefix), tracker.reader, self._logger)
        )
        self.reload_error = ""
        if self._config.namespaces_file:
            self._resume_record(record_path(self._config.data_dir, self._config.namespaces_file))
        self._apply(worker.namespaces)

    def reload(self) -> None:
        """Reload the file. An invalid file leaves the configuration unchanged."""
        try:
            file = load_namespaces_file(self._config)
        except StartFailed as error:
            self.reload_error = f"cannot use {self._config.namespaces_file}: see the log"  # The cause may quote it.
            self._logger.error(
                "cannot reload the namespaces file; keeping the previous configuration", error=str(error)
            )
            return
        assert file is not None
        self.reload_error = ""
        self._apply(file)
        if self._is_first_worker:
            file.log_warnings(self._logger)
        self._logger.info("reloaded the namespaces file", path=self._config.namespaces_file, tenants=len(file.tenants))

    def stop(self) -> None:
        self._lease_checks.cancel()
        self._tracker.close()

    def metrics(self) -> dict[str, Any]:
        """Per-tenant metrics. Every worker tracks the same storage usage, so only one reports it."""
        tenants, with_prefix = list(self._tenants.all), self._tenants.with_prefix
        values: dict[str, Any] = {
            "kvorum_grpc_proxy_tenant_requests_total": [[[tenant.name], tenant.requests] for tenant in tenants],
            "kvorum_grpc_proxy_tenant_refused_total": [
                [[tenant.name, limit], count] for tenant in tenants for limit, count in tenant.rejections.items()
            ],
            "kvorum_grpc_proxy_tenant_watches": [[[tenant.name], tenant.watches] for tenant in tenants],
            "kvorum_grpc_proxy_tenant_written_bytes_total": [
                [[item.name], item.write_rate.total_bytes] for item in tenants
            ],
            "kvorum_grpc_proxy_tenant_read_bytes_total": [
                [[item.name], item.read_rate.total_bytes] for item in tenants
            ],
            "kvorum_grpc_proxy_tenant_leases": [
                [[item.name], len(item.leases)] for item in with_prefix if item.limits.leases is not None
            ],
        }
        if self._is_first_worker:
            tracked = [(tenant.name, tenant.usage) for tenant in with_prefix if tenant.usage is not None]
            values["kvorum_grpc_proxy_tenant_keys"] = [[[name], usage.keys] for name, usage in tracked]
            values["kvorum_grpc_proxy_tenant_bytes"] = [[[name], usage.bytes] for name, usage in tracked]
        return values

    def guard_revoke(self, revoke: UnaryHandler) -> UnaryHandler:
        """Wraps LeaseRevoke to deny revoking a lease that has keys outside the tenant's namespace."""

        def serve(call: ServerCall, head: Head, message: bytes, caller: Caller, lookup: bytes, _filter: object) -> None:
            namespace = caller.namespace
            if caller.tenant is None:
                revoke(call, head, message)
                return
            assert namespace is not None

            def done(code: int, text: str, reply: LeaseTimeToLiveResponse) -> None:
                if code:
                    call.fail(code, text)
                elif has_foreign_keys(namespace, reply):
                    call.fail(*errors.PERMISSION_DENIED)
                else:
                    revoke(call, head, message)

            on_reply = parsing_callback(LeaseTimeToLiveResponse, done)
            self._upstream.call(TIME_TO_LIVE, lookup, on_reply, caller.metadata, head.timeout_s)

        return with_admission(self._callers, LEASE_REVOKE, serve, _admit_lookup)

    def authenticate(self, call: ServerCall, head: Head, message: bytes) -> None:
        try:
            self._callers.resolve(call.peer, head)
            user = parse_request(AuthenticateRequest, message).name
            tenant = self._tenants.for_user(user)
            if tenant is not None:
                tenant.count_request(AUTHENTICATE)
        except ApiError as error:
            call.fail(*error.status)
        else:
            done = parsing_callback(AuthenticateResponse, partial(self._on_authenticated, user, call))
            self._upstream.call(AUTHENTICATE, message, done, (), head.timeout_s)

    def _on_authenticated(self, user: str, call: ServerCall, code: int, text: str, reply: AuthenticateResponse) -> None:
        if code == 0:
            self._tokens.remember(reply.token, user)
            self._keyspaces.routes.on_auth_required()
        call.respond(code, text, reply.SerializeToString())

    def _resume_record(self, path: Path) -> None:
        """Takes over the former tenants of earlier processes. Only the first worker records them, since all agree."""
        released = self._tenants.released
        released.resume(read_record(path))
        if self._is_first_worker:
            released.on_change = partial(self._save_record, path)

    def _save_record(self, path: Path, record: TenantRecord) -> None:
        try:
            write_record(path, record)
        except OSError as error:
            self._logger.warn(
                "cannot record the tenants, so a removed one is denied only until the proxy restarts",
                error=str(error),
                remedy="set --data-dir to a directory that the proxy can write",
            )

    def _apply(self, file: NamespacesFile) -> None:
        self._tokens.evict_unlisted()
        self._tenants.apply(file)
        operator = endpoints_operator(self._config, file)
        self._operator.set_account(operator)
        self._tracker.spawn(self._operator.switch())
        self._keyspaces.apply(file)
        self._tracker.track(self._tenants.with_prefix, file.reader or operator)


def _admit_lookup(caller: Caller, _path: str, message: bytes) -> tuple[bytes, None]:
    """Admits the lookup of a lease's keys. The revoke itself is charged separately."""
    if caller.tenant is None:
        return b"", None
    caller.tenant.take_token(LEASE_REVOKE, message)
    return LeaseTimeToLiveRequest(ID=parse_request(LeaseRevokeRequest, message).ID, keys=True).SerializeToString(), None
