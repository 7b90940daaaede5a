"""A client's core for a named keyspace (`keyspace=`). Its channels add the path prefix and the operator's token.

Looking up the keyspace is part of the login, so it is repeated wherever a client logs in again.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from kvorum.base.protocol import keyspaces
from kvorum.base.upstream.endpoints import Endpoint, Endpoints
from kvorum.base.upstream.upstream import DialOptions, PendingCall, Upstream
from kvorum.base.wire.client import Channel
from kvorum.base.wire.grpc.calls import ClientStream, UnaryClientCall
from kvorum.client.copies import find_serving
from kvorum.client.core import Core
from kvorum.client.credentials import Fields
from kvorum.client.exceptions import EtcdError, Refused, Timeout, Unavailable
from kvorum.client.operator_api import LIST
from kvorum.client.settings import PythonLog, Settings
from kvorum.errors import NOT_ACTIVE_MESSAGES, OPERATOR_REQUIRED, Code
from kvorum.pb.operator_pb2 import CatalogEntry, ListRequest

_TOKEN_FIELD = keyspaces.OPERATOR_TOKEN.encode()


@dataclass
class _Route:
    prefix: str = keyspaces.path_prefix(1 << 63, 1)
    """Until the first lookup, an ID that no keyspace has."""
    fields: Fields = ()


class _RoutedChannel(Channel):
    route: _Route

    def launch(self, call: UnaryClientCall | ClientStream, now: float) -> None:
        routed = keyspaces.split_path(call.path)  # a retry
        call.path = self.route.prefix + (routed[2] if routed else call.path)
        call.fields = (*(field for field in call.fields if field[0] != _TOKEN_FIELD), *self.route.fields)
        super().launch(call, now)


class _RoutedUpstream(Upstream):
    def __init__(
        self, endpoints: Endpoints, dial_options: DialOptions, route: _Route, on_stale: Callable[[], None]
    ) -> None:
        self._route = route
        self._on_stale = on_stale
        super().__init__(endpoints, dial_options, PythonLog())

    def _new_channel(self, address: str, **options: Any) -> Channel:
        channel = _RoutedChannel(address, **options)
        channel.route = self._route
        return channel

    def retry_if_safe(self, pending_call: PendingCall, text: str = "") -> bool:
        if text not in NOT_ACTIVE_MESSAGES:
            return super().retry_if_safe(pending_call, text)
        self._on_stale()
        return False


class KeyspaceCore(Core):
    """`settings.credentials` are those of the user inside the keyspace. A second core acts as the operator."""

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings)
        self._operator = Core(settings.as_operator())
        self._route = _Route()

    async def close(self) -> None:
        await super().close()
        await self._operator.close()

    def should_fail_over(self, code: int, text: str) -> bool:
        if text in NOT_ACTIVE_MESSAGES:
            self._credentials.set_token(None)
        return super().should_fail_over(code, text)

    def _new_upstream(self) -> Upstream:
        endpoints = self._new_endpoints()
        return _RoutedUpstream(endpoints, self._dial_options, self._route, partial(self._credentials.set_token, None))

    def _unreachable_error(self, target: Endpoint | None = None) -> Unavailable:
        """Until the lookup succeeds, only the operator's core has connected, so only it knows why that fails."""
        if self._credentials.must_log_in and self._operator._upstream is not None:
            return self._operator._unreachable_error(target)
        return super()._unreachable_error(target)

    async def _authenticate(self, deadline_at: float | None, logins: int = 0) -> None:
        entry = await self._look_up_keyspace()
        token = self._operator.token
        self._route.prefix = keyspaces.path_prefix(entry.id, entry.epoch)
        self._route.fields = ((_TOKEN_FIELD, token.encode()),) if token else ()
        if self._credentials.user is None:
            self._credentials.set_token("")
            return
        try:
            await super()._authenticate(deadline_at)
        except EtcdError as error:
            # The login may reach another member than the lookup, and one that has restarted knows no earlier token.
            is_operator_rejected = error.message == OPERATOR_REQUIRED.message
            if not (is_operator_rejected and self._operator.should_relogin(error.message, token, logins)):
                raise
            await self._authenticate(deadline_at, logins + 1)

    async def _look_up_keyspace(self) -> CatalogEntry:
        name = self._settings.keyspace or ""
        self._operator.upstream.replace(self.upstream.endpoints.all)  # auto-sync may have changed them
        entries: list[CatalogEntry] = []
        unsupported: list[EtcdError] = []
        endpoints = self.upstream.endpoints.all
        for attempt in range(len(endpoints)):  # they may include a standby, which has its own catalog
            if attempt:
                self._operator.avoid(self._operator.current_endpoint)
            try:
                catalog = await self._operator.call(LIST, ListRequest(names=[name]))
            except EtcdError as error:
                if error.code == Code.UNIMPLEMENTED:
                    unsupported.append(error)
                    continue
                if isinstance(error, Unavailable | Timeout):
                    await self.sleep_with_jitter(0.1)
                raise
            entries += [keyspace.entry for keyspace in catalog.keyspaces]
            if (serving := find_serving(catalog.keyspaces)) is not None:
                self.upstream.prefer(self._operator.upstream.endpoints.current)
                return serving
        if len(unsupported) == len(endpoints):
            raise Refused(keyspaces.UNSUPPORTED, Code.UNIMPLEMENTED, unsupported[0].endpoint)
        if entries:
            state = CatalogEntry.State.Name(entries[0].state).lower()
            raise Refused(f'kvorum: keyspace "{name}" is not active here: {state}', Code.FAILED_PRECONDITION)
        raise Refused(f'kvorum: keyspace "{name}" does not exist', Code.NOT_FOUND)
