"""A client process with its certificate and connections. It judges each outcome, and records it for the checker."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from itertools import count
from math import inf
from typing import NamedTuple

from kvorum import errors
from kvorum.base.wire.client import Channel, RpcError
from kvorum.base.wire.limits import ClientLimits
from kvorum.client import api
from kvorum.errors import Code, Status
from kvorum.pb.rpc_pb2 import AuthenticateRequest, AuthenticateResponse
from tests.linearizability.history import History, Operation, Session, is_rejection
from tests.sim.proxy.certificates import Certificate
from tests.sim.proxy.expectations import Admission, Periods, Role
from tests.sim.proxy.world import World

SECRET = b"s"
"""Keys with this prefix require a role that the administrator grants and revokes."""

PASSWORD = "password"

LIMITS = ClientLimits(backoff_max_s=0.5, stream_window_bytes=16 << 10, max_stream_window_bytes=0)

_DATA_ERRORS = (errors.COMPACTED, errors.LEASE_NOT_FOUND)
"""Whether these are right depends on the history, which is checked at the end."""


def is_login_error(text: str) -> bool:
    return text.endswith(errors.INVALID_AUTH_TOKEN.message) or "credentials of this watch stream have expired" in text


@dataclass(eq=False)
class Keyspace:
    """The default keyspace has no name, and lineage 0."""

    name: str
    lineage: int
    history: History
    has_auth: bool
    roles: dict[str, Role] = field(default_factory=dict)
    """By user: the role for `SECRET`."""
    outages: Periods = field(default_factory=Periods)
    """While a server that it needs is down or it moves, and for the recovery after that, any call may fail."""
    compacted: int = 0
    """The highest revision at which a compaction was requested."""
    locks: list[tuple[bytes, int]] = field(default_factory=list)
    """The key of each acquired lock, and the keyspace's revision at that time."""

    @property
    def revision(self) -> int:
        """The highest that any member has stored, or sent as an event."""
        return len(self.history.revisions) + 1


class Member(NamedTuple):
    """A server that clients reach without a proxy, and that never starts without knowing the revocations."""

    endpoint: str
    started_s: float = 0.0


class Route(NamedTuple):
    channel: Channel
    server_started_s: float


class Client:
    def __init__(self, world: World, name: str, certificate: Certificate, keyspace: Keyspace, servers) -> None:
        """`servers` are proxies or members."""
        self.world, self.name, self.keyspace = world, name, keyspace
        self.user = certificate.common_name
        self.metadata: dict[str, str] = {}
        self.random = world.random_of(name)
        self.loop = world.new_process(name)
        self.loop.host.certificate = certificate
        self.admission = Admission(keyspace.outages)
        self.excuses = Periods()
        """While only this client may go unserved, as when its process is suspended."""
        self._served: dict[Channel, None] = {}
        """The channels on whose current connection a call has succeeded."""
        self._role = keyspace.roles.setdefault(self.user, Role()) if keyspace.has_auth and self.user != "root" else None
        self._servers = [(server, self.loop.run(self._new_channel, server.endpoint)) for server in servers]
        self._current = self.random.choice(self._servers)
        self._numbers = count(1)
        self._needs_login = True

    def _new_channel(self, address: str) -> Channel:
        return Channel(address, limits=LIMITS, on_lost=lambda channel, _reason: self._served.pop(channel, None))

    @property
    def is_assigned(self) -> bool:
        """Whether every server has decided the keyspace of its connection."""
        return len(self._served) == len(self._servers)

    def unique_value(self) -> bytes:
        return b"%s %d" % (self.name.encode(), next(self._numbers))

    def route(self) -> Route:
        if not self._current[1].connected or self.random.random() < 0.05:
            self._current = self.random.choice(self._servers)
        server, channel = self._current
        return Route(channel, server.started_s)

    async def call(
        self, method: api.Method, request, *, key: bytes = b"", recorded: bool = True, timeout_s: float = 5.0
    ):
        """Returns the response; or the error, if the request was certainly not applied; or None."""
        world, route, began_s = self.world, self.route(), self.world.now_s
        operations = self.keyspace.history.operations if recorded else []
        # A serializable read may be older than an earlier one after a failover, so it has a session of its own.
        session = Session(id(self), next(self._numbers) if getattr(request, "serializable", False) else 0)
        index = len(operations)
        operations.append(Operation(began_s, inf, session, request, None))
        what = f"{method.path.rpartition('/')[2]} {key.decode()}"
        try:
            data = await route.channel.unary(method.path, request.SerializeToString(), self.metadata, timeout_s)
        except RpcError as error:
            outcome = Status(error.code, error.text)
            world.note(self.name, f"{what} at {route.channel.address} since {began_s:.6f}: {error.text}")
            if outcome in (errors.INVALID_AUTH_TOKEN, *_DATA_ERRORS) and self.must_be_cut_off(began_s, route):
                world.fail(self.name, f"{what} has reached a member, although the client is cut off")
            elif outcome not in _DATA_ERRORS:
                self.check_failure(what, outcome, key, began_s)
            if not is_rejection(outcome) and not self.must_be_cut_off(began_s, route):
                outcome = None
        else:
            outcome = method.reply.FromString(data)
            if method is not api.AUTHENTICATE:  # any client may log in, so that decides no keyspace
                self._served[route.channel] = None
            world.note(self.name, f"{what} at {route.channel.address} since {began_s:.6f}: {outcome.header.revision}")
            self.check_success(what, key, began_s, route)
        operations[index] = Operation(began_s, world.now_s, session, request, outcome)
        return outcome

    async def stay_logged_in(self) -> None:
        """Uses a token instead of the certificate's name. Members lose it in a restart or a move."""
        request = AuthenticateRequest(name=self.user, password=PASSWORD)
        while True:
            if self._needs_login:
                self.metadata.pop("token", None)
                with self.excuses.during(self.world.scheduler, extra_s=0.5):
                    response = await self.call(api.AUTHENTICATE, request, recorded=False)
                if isinstance(response, AuthenticateResponse):
                    self.world.counts["login"] += 1
                    self.metadata["token"], self._needs_login = response.token, False
            await asyncio.sleep(0.2)

    async def think(self, mean_s: float) -> None:
        await asyncio.sleep(self.random.expovariate(1 / mean_s))

    def is_undisturbed(self, since_s: float) -> bool:
        """Whether it has been entitled to service ever since."""
        now_s = self.world.now_s
        is_disturbed = self.keyspace.outages.overlap(since_s, now_s) or self.excuses.overlap(since_s, now_s)
        return not is_disturbed and not self.admission.may_deny(since_s, now_s)

    def must_be_cut_off(self, since_s: float, route: Route) -> bool:
        return self.admission.must_deny(since_s, self.world.now_s, route.server_started_s)

    def may_lack_permission(self, key: bytes, since_s: float) -> bool:
        return self._needs_role(key) and not self._role.is_certainly(True, since_s, self.world.now_s)

    def lacks_permission(self, key: bytes, since_s: float) -> bool:
        return self._needs_role(key) and self._role.is_certainly(False, since_s, self.world.now_s)

    def check_success(self, what: str, key: bytes, began_s: float, route: Route) -> None:
        if self.must_be_cut_off(began_s, route):
            self.world.fail(self.name, f"{what} was served, although the client is cut off")
        elif self.lacks_permission(key, began_s):
            self.world.fail(self.name, f"{what} was served without permission")

    def check_failure(self, what: str, status: Status, key: bytes, began_s: float) -> None:
        """An outage excuses any error but a denial, which clients treat as final."""
        if self.admission.may_deny(began_s, self.world.now_s):
            self.world.counts["call of a cut-off client fails"] += 1
        elif is_login_error(status.message) and self.keyspace.outages.all:
            self.world.counts["token is lost"] += 1
            self._needs_login = True
        elif status == errors.PERMISSION_DENIED and self.may_lack_permission(key, began_s):
            self.world.counts["call without permission is denied"] += 1
        elif status.code == Code.PERMISSION_DENIED or self.is_undisturbed(began_s):
            self.world.fail(self.name, f"{what} failed without a reason: {status.message}")

    def _needs_role(self, key: bytes) -> bool:
        return self._role is not None and key.startswith(SECRET)
