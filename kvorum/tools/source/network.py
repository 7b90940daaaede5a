"""Connects the replicator or the backup to a real etcd or kvorum cluster. Tests replace this module with a simulation.

Both copy a source cluster's events, to another cluster or to an object store. `ClusterConnection` carries their calls
and watches over gRPC, downloads snapshots, reads metrics and v2 keys over HTTP, and probes ports. It decides nothing
about data. It turns each failure into a TransientError if a retry may succeed, into WrongRole if the keyspace was
deleted, and otherwise into a ReplicationError that tells the operator what to do. A snapshot with a wrong checksum is
rejected.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from copy import copy
from typing import Any, Final

from google.protobuf.message import Message

from kvorum import errors
from kvorum.base.etcd_files import checksum
from kvorum.base.protocol.keyspaces import ANY_EPOCH, path_prefix
from kvorum.base.upstream.endpoints import parse_endpoint
from kvorum.base.wire.client import RpcError
from kvorum.base.wire.staggered import connect_any
from kvorum.client import api, operator_api
from kvorum.client.core import Core
from kvorum.client.exceptions import NOT_APPLIED, TOKEN_REJECTED, AuthError, EtcdError, error_from_status
from kvorum.client.interfaces import Timeout
from kvorum.client.settings import TLS, Settings
from kvorum.errors import Code, Status
from kvorum.pb.operator_pb2 import ReplicateRequest, Users
from kvorum.pb.rpc_pb2 import SnapshotRequest, WatchCreateRequest, WatchRequest
from kvorum.tools.scrape import http_context, read_metrics
from kvorum.tools.source.interfaces import ReplicationError, TransientError, WrongRole
from kvorum.tools.source.snapshot_file import SnapshotFile, snapshot_errors
from kvorum.tools.source.splitting import WatchSplitter
from kvorum.tools.tasks import gather_or_cancel
from kvorum.tools.v2_client import client as v2
from kvorum.tools.v2_client.responses import V2Error

CONNECT_TIMEOUT_S: Final = 1.5
"""The timeout of a port probe, which is long enough for one retransmitted SYN."""
METRICS_TIMEOUT_S: Final = 5.0
UPLOAD_POLL_S: Final = 0.001

_TRANSIENT_CODES: Final = (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED, Code.UNKNOWN, Code.INTERNAL)
_STALE_TOKEN: Final = ("auth: invalid auth token", "auth: revision in header is old", "auth: user name is empty")
"""etcd 3.4 and 3.5 return these from maintenance calls, instead of the API's errors."""


class ClusterConnection:
    """The `Connection` to a real cluster. The constructor raises ValueError or OSError for bad settings."""

    def __init__(self, role: str, timeout: float | None, token: str | None = None, **settings: Any) -> None:
        """`role` names the cluster in errors. The other arguments are those of `AsyncClient`."""
        self._role = role
        self._keyspace_id: int | None = None
        client_settings = Settings(timeout_s=timeout, token=token, **settings)
        self._core = Core(client_settings)
        self._upload_order = asyncio.Lock()
        self._tls = None if client_settings.context is None else settings["tls"] or TLS()

    @property
    def endpoints(self) -> tuple[str, ...]:
        return self._core.endpoints

    def in_keyspace(self, keyspace_id: int) -> ClusterConnection:
        scoped = copy(self)
        scoped._keyspace_id = keyspace_id
        return scoped

    async def aclose(self) -> None:
        await self._core.close()

    async def call[Q: Message, R: Message](
        self, method: api.Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...
    ) -> R:
        """Makes a unary call, and tries the next endpoint after a temporary failure, at most once per endpoint.

        It bypasses the client's own failover, which would treat a replica or a frozen cluster as broken.
        """
        core = self._core
        if self._keyspace_id is not None:
            method = operator_api.in_keyspace(method, self._keyspace_id)
        attempts_left = 1 if endpoint else len(self.endpoints)
        while True:
            address = endpoint or core.current_endpoint
            try:
                if method.request is ReplicateRequest:
                    await self._wait_for_uploads(address)
                return await core.call(method, request, endpoint=address, timeout=timeout)
            except EtcdError as cause:
                error = self._classify_error(cause, address)
            attempts_left -= 1
            if not attempts_left or not isinstance(error, TransientError):
                raise error

    async def _wait_for_uploads(self, address: str) -> None:
        """Waits until earlier requests are sent. HTTP/2 interleaves large ones, so a write could overtake another."""
        async with self._upload_order:
            while self._core.channel(address).queued_bytes:
                await asyncio.sleep(UPLOAD_POLL_S)

    def _classify_error(self, error: EtcdError, address: str) -> ReplicationError:
        """Returns the replicator's error for a client error. It drops a stale token or a failed endpoint for the
        retry."""
        status = Status(error.code if isinstance(error.code, Code) else Code.UNKNOWN, error.message)
        text = f"{self._role} {address}: {error.message}"
        if error.message in (*_STALE_TOKEN, *TOKEN_REJECTED) and self._core.invalidate_token(self._core.token):
            return TransientError(text, status)
        if isinstance(error, AuthError) or error.message.startswith("auth: "):
            return ReplicationError(f"{text}: replication requires a user with the root role", status)
        if status == errors.NO_KEYSPACE:
            return WrongRole(f"{self._role} {address}: the keyspace was deleted", status)
        if status == errors.NO_SPACE and self._keyspace_id is not None:
            return ReplicationError(f"{text}: the keyspace's quota is too small, or a member's disk is full", status)
        if status == errors.NO_SPACE:
            return ReplicationError(f"{text}: raise its quota (--quota-backend-bytes) and disarm the alarm", status)
        if error.code == Code.UNIMPLEMENTED:
            return ReplicationError(f"{text}: it is etcd, a proxy or an earlier kvorum release, not a replica", status)
        if error.code in _TRANSIENT_CODES or error.message in NOT_APPLIED:
            self._core.avoid(address)
            return TransientError(text, status)
        return ReplicationError(text, status)

    async def watch(
        self, path: str, request: WatchCreateRequest, *, endpoint: str | None = None
    ) -> AsyncGenerator[bytes]:
        core = self._core
        if self._keyspace_id is not None:
            path = path_prefix(self._keyspace_id, ANY_EPOCH) + path
        try:
            if endpoint is None:
                stream = await core.stream(path)
            else:
                await core.log_in(core.timeout_s)
                stream = core.channel(endpoint).stream(path, {"token": core.token} if core.token else {})
        except EtcdError as error:
            raise self._classify_error(error, core.current_endpoint) from None
        stream.set_reader(WatchSplitter())
        try:
            await stream.send(WatchRequest(create_request=request).SerializeToString())
            while (response := await stream.read()) is not None:
                yield response
                del response  # A process may hold thousands of idle watches, which must not retain their last response.
        except RpcError as error:
            raise self._classify_error(error_from_status(error.code, error.text), stream.address) from None
        finally:
            stream.cancel()
        raise TransientError(f"{self._role} {stream.address}: the watch was closed")

    @asynccontextmanager
    async def snapshot(self) -> AsyncIterator[SnapshotFile]:
        """Downloads and verifies a snapshot. It holds every key, so it goes to a temporary file that has no name."""
        method = api.SNAPSHOT
        if self._keyspace_id is not None:
            method = operator_api.in_keyspace(operator_api.SNAPSHOT, self._keyspace_id)
        with snapshot_errors(f"the snapshot in {tempfile.gettempdir()}"), tempfile.TemporaryFile() as file:
            try:
                async for reply in self._core.replies(method, SnapshotRequest()):
                    file.write(reply.blob)
            except EtcdError as error:
                raise self._classify_error(error, self._core.current_endpoint) from None
            file.flush()
            await asyncio.to_thread(_verify_checksum, os.dup(file.fileno()))
            yield SnapshotFile(file.fileno())

    async def snapshot_users(self) -> Users:
        async with self.snapshot() as file:
            return file.users

    async def metric(self, name: str, endpoint: str | None = None) -> float:
        address = endpoint or self._core.current_endpoint
        try:
            samples = await asyncio.to_thread(read_metrics, address, http_context(self._tls), METRICS_TIMEOUT_S)
        except OSError as error:
            raise TransientError(f"{self._role} {address}: cannot read /metrics: {error}") from None
        for sample in samples:
            if sample.name == name:
                return sample.value
        raise ReplicationError(f"{self._role} {address} lacks the metric {name}: upgrade it to the latest etcd 3.4")

    async def count_v2_nodes(self) -> int | None:
        """Implements `Connection.count_v2_nodes`. Each member has its own --enable-v2, so it queries all endpoints."""
        results = await gather_or_cancel(
            *(asyncio.to_thread(self._count_v2_nodes_at, address) for address in self.endpoints)
        )
        if counts := [result for result in results if isinstance(result, int)]:
            return max(counts)
        failures = [result for result in results if isinstance(result, V2Error)]
        if rejections := [
            result for result in failures if not isinstance(result, v2.Unavailable) or result.was_rejected
        ]:
            raise ReplicationError(f"{self._role}: {_v2_reason(rejections[0])}")
        if len(failures) == len(results):
            raise TransientError(f"{self._role}: {_v2_reason(failures[0])}")
        return None

    def _count_v2_nodes_at(self, address: str) -> int | V2Error | None:
        context = http_context(self._tls)
        endpoints = (v2.parse_url_endpoint(address, context is not None),)
        v2_settings = v2.ClientSettings(
            endpoints, lambda: context or v2.tls_context(None), total_timeout_s=METRICS_TIMEOUT_S
        )
        try:
            response = v2.Client(v2_settings).send(v2.keys_request("GET", "/"))
            return None if response.status == 404 else len(response.event().node.nodes)
        except V2Error as error:
            return error

    async def is_listening(self, endpoint: str) -> bool:
        """Returns whether the endpoint accepts a connection.

        The probe uses neither TLS nor a login, so that wrong credentials or a paused member do not look like a stopped
        member.
        """
        address = parse_endpoint(endpoint).address
        loop = asyncio.get_running_loop()
        host, _, port = address.rpartition(":")
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                if address.startswith("unix:"):
                    transport, _ = await loop.create_unix_connection(asyncio.Protocol, address.removeprefix("unix:"))
                    transport.close()
                else:
                    (await connect_any(host.strip("[]"), int(port))).close()
        except OSError:
            return False
        return True


def _v2_reason(error: V2Error) -> str:
    return "; ".join(error.reasons) if isinstance(error, v2.Unavailable) else str(error)


def _verify_checksum(descriptor: int) -> None:
    """Verifies a snapshot's checksum, and closes `descriptor`: its thread can outlive a cancelled caller's file."""
    try:
        checksum.verify_checksum(descriptor)
    finally:
        os.close(descriptor)
