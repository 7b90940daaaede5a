"""Users of the simulated cluster. An administrator grants and revokes their permissions. A read that began after a
revocation must fail, and one that is certainly permitted must not be denied. A watch gets no event of a revision
after the revocation, and is canceled for no other reason.

All other clients use a certificate for root, so they also run with authentication enabled.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Any

from kvorum import errors
from kvorum.errors import Code, Status
from kvorum.pb.auth_pb2 import Permission
from kvorum.pb.rpc_pb2 import (
    AuthEnableRequest,
    AuthEnableResponse,
    AuthenticateRequest,
    AuthenticateResponse,
    AuthRoleAddRequest,
    AuthRoleAddResponse,
    AuthRoleDeleteRequest,
    AuthRoleDeleteResponse,
    AuthRoleGrantPermissionRequest,
    AuthRoleGrantPermissionResponse,
    AuthRoleRevokePermissionRequest,
    AuthRoleRevokePermissionResponse,
    AuthUserAddRequest,
    AuthUserAddResponse,
    AuthUserChangePasswordRequest,
    AuthUserChangePasswordResponse,
    AuthUserDeleteRequest,
    AuthUserDeleteResponse,
    AuthUserGrantRoleRequest,
    AuthUserGrantRoleResponse,
    AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse,
    RangeRequest,
    WatchRequest,
    WatchResponse,
)
from tests.sim.clients import END, METHODS, PREFIX, Client, Outcome, random_serving_front
from tests.sim.cluster import Cluster, InvariantViolation
from tests.sim.front import SimulatedFront

_AUTH = "/etcdserverpb.Auth/"
METHODS.update(
    {
        AuthEnableRequest: (_AUTH + "AuthEnable", AuthEnableResponse),
        AuthenticateRequest: (_AUTH + "Authenticate", AuthenticateResponse),
        AuthUserAddRequest: (_AUTH + "UserAdd", AuthUserAddResponse),
        AuthUserDeleteRequest: (_AUTH + "UserDelete", AuthUserDeleteResponse),
        AuthUserChangePasswordRequest: (_AUTH + "UserChangePassword", AuthUserChangePasswordResponse),
        AuthUserGrantRoleRequest: (_AUTH + "UserGrantRole", AuthUserGrantRoleResponse),
        AuthUserRevokeRoleRequest: (_AUTH + "UserRevokeRole", AuthUserRevokeRoleResponse),
        AuthRoleAddRequest: (_AUTH + "RoleAdd", AuthRoleAddResponse),
        AuthRoleDeleteRequest: (_AUTH + "RoleDelete", AuthRoleDeleteResponse),
        AuthRoleGrantPermissionRequest: (_AUTH + "RoleGrantPermission", AuthRoleGrantPermissionResponse),
        AuthRoleRevokePermissionRequest: (_AUTH + "RoleRevokePermission", AuthRoleRevokePermissionResponse),
    }
)

ROOT = "root"
ALREADY_EXISTS = (errors.USER_ALREADY_EXIST, errors.ROLE_ALREADY_EXIST)
AUTH_ERRORS = (errors.PERMISSION_DENIED, errors.USER_NOT_FOUND, errors.USER_EMPTY)


@dataclass(eq=False)
class TemporaryUser:
    """A user who certainly may read between the first two times, and certainly may not from the third."""

    name: str
    granted_at_s: float = inf
    revoke_sent_at_s: float = inf
    revoked_at_s: float = inf
    may_have_lost_permission: bool = False
    """A new password takes only the token."""
    last_permitted_revision: float = inf
    last_event_revision: int = 0

    def check_events(self) -> None:
        """Call it after each event and after the revocation, whose responses may arrive in any order."""
        if self.last_event_revision > self.last_permitted_revision:
            raise InvariantViolation(
                f"{self.name} got an event of revision {self.last_event_revision}, "
                f"although it lost the permission at {self.last_permitted_revision}"
            )

    def check_read(self, began_s: float, ended_s: float, outcome: Outcome) -> None:
        """Raises InvariantViolation for an impossible outcome."""
        if isinstance(outcome, Status):
            if outcome in AUTH_ERRORS and self.granted_at_s <= began_s and ended_s <= self.revoke_sent_at_s:
                raise InvariantViolation(f"{self.name} was denied a permitted read: {outcome.message}")
        elif outcome is not None and self.revoked_at_s <= began_s:
            raise InvariantViolation(
                f"{self.name} read at {began_s} with a permission that was revoked at {self.revoked_at_s}"
            )


Steps = Generator[Any, Outcome]


class UserAdmin(Client):
    """Enables authentication, then grants and revokes access for one user after another.

    Each user has its own name and role: a change with an unknown outcome may be applied at any later time, after which
    nothing is known about that user.
    """

    def __init__(self, cluster: Cluster, number: int) -> None:
        super().__init__(cluster, number)
        self.users: list[TemporaryUser] = []
        self._cluster = cluster
        self._steps: Steps | None = None

    def schedule_next(self) -> None:
        """Starts the script, unless it is running."""
        if self._steps is None:
            self._steps = self._script()
            self.scheduler.call_after(self.random.uniform(0.0, 0.5), lambda: self._resume(None))

    def _resume(self, outcome: Outcome) -> None:
        assert self._steps is not None
        step = None
        if self.cluster_view.clients_active:
            with suppress(StopIteration):
                step = self._steps.send(outcome)
        if step is None:
            self._steps = None
        elif isinstance(step, float):
            self.scheduler.call_after(step, lambda: self._resume(None))
        else:
            self.send_request(step, self._resume, recorded=False)

    def _script(self) -> Steps:
        for request in (
            AuthUserAddRequest(name=ROOT, password=ROOT),
            AuthUserGrantRoleRequest(user=ROOT, role=ROOT),
            AuthEnableRequest(),
        ):
            while not was_applied((yield request)):
                yield self.random.uniform(0.05, 0.5)
        while True:
            yield from self._grant_then_revoke(TemporaryUser(f"visitor{len(self.users)}"))

    def _grant_then_revoke(self, user: TemporaryUser) -> Steps:
        name = user.name
        self.users.append(user)
        read_all = Permission(permType=Permission.READ, key=PREFIX, range_end=END)
        for request in (
            AuthUserAddRequest(name=name, password=name),
            AuthRoleAddRequest(name=name),
            AuthRoleGrantPermissionRequest(name=name, perm=read_all),
            AuthUserGrantRoleRequest(user=name, role=name),
        ):
            if not was_applied((yield request)):
                yield self.random.uniform(0.05, 0.5)
                return
        user.granted_at_s = self.scheduler.now_s
        yield self.random.uniform(0.05, 1.5)
        user.revoke_sent_at_s = self.scheduler.now_s
        revocation = self.random.choice(
            (
                AuthUserRevokeRoleRequest(name=name, role=name),
                AuthRoleRevokePermissionRequest(role=name, key=PREFIX, range_end=END),
                AuthRoleDeleteRequest(role=name),
                AuthUserDeleteRequest(name=name),
                AuthUserChangePasswordRequest(name=name, password="another"),
            )
        )
        user.may_have_lost_permission = not isinstance(revocation, AuthUserChangePasswordRequest)
        outcome = yield revocation
        if was_applied(outcome):
            user.revoked_at_s = self.scheduler.now_s
            if user.may_have_lost_permission:
                user.last_permitted_revision = outcome.header.revision
                user.check_events()
            self._cluster.note(0, f"{type(revocation).__name__} has revoked the access of {name}")
        yield self.random.uniform(0.05, 0.5)


def was_applied(outcome: Outcome) -> bool:
    """Whether a change was certainly applied."""
    return outcome in ALREADY_EXISTS or not (outcome is None or isinstance(outcome, Status))


class Reader(Client):
    """Logs in as one user after another and reads and watches, also after the revocation."""

    def __init__(self, admin: UserAdmin, number: int) -> None:
        super().__init__(admin.cluster_view, number)
        self._admin = admin
        self._tokens: dict[TemporaryUser, str] = {}
        self._watching: set[TemporaryUser] = set()

    def send_next_request(self) -> None:
        latest = self._admin.users[-2:]
        if not latest:
            self.schedule_next()
            return
        user = self.random.choice(latest)
        token = self._tokens.get(user)
        if token is None:
            self.token = ""
            request = AuthenticateRequest(name=user.name, password=user.name)
            self.send_request(request, lambda outcome: self._on_login(user, outcome), recorded=False)
            return
        began_s = self.scheduler.now_s
        if user not in self._watching and user.granted_at_s <= began_s:
            self._watch(user, token)
        self.token = token
        request = RangeRequest(key=PREFIX, range_end=END, limit=1)
        self.send_request(request, lambda outcome: self._on_read(user, began_s, outcome), recorded=False)

    def _on_login(self, user: TemporaryUser, outcome: Outcome) -> None:
        if isinstance(outcome, AuthenticateResponse):
            self._tokens[user] = outcome.token
        self.schedule_next()

    def _watch(self, user: TemporaryUser, token: str) -> None:
        front = random_serving_front(self.scheduler, self.pick_generation())
        if front is not None:
            self._watching.add(user)
            front.worker.post(lambda: _UserWatch(self, user).open(front, token))

    def _on_read(self, user: TemporaryUser, began_s: float, outcome: Outcome) -> None:
        user.check_read(began_s, self.scheduler.now_s, outcome)
        if isinstance(outcome, Status) and outcome.code == Code.UNAUTHENTICATED:
            del self._tokens[user]  # simple tokens do not survive a member's restart
        self.schedule_next()


class _UserWatch:
    """A watch that stays open until the member ends it. Some read slowly or begin in the past, and so fall behind."""

    def __init__(self, reader: Reader, user: TemporaryUser) -> None:
        self._user = user
        self._delay_s = reader.random.choice((0.001, 0.001, 0.3))
        self._start_revision = reader.random.choice((0, 0, 1))

    def open(self, front: SimulatedFront, token: str) -> None:
        create = {"key": PREFIX, "range_end": END, "start_revision": self._start_revision}
        front.open_stream("Watch", self, token=token).receive(WatchRequest(create_request=create).SerializeToString())

    def on_response(self, message: bytes) -> None:
        """See StreamClient."""
        response, user = WatchResponse.FromString(message), self._user
        if response.events:
            user.last_event_revision = max(user.last_event_revision, response.events[-1].kv.mod_revision)
            user.check_events()
        elif response.cancel_reason and not response.created and not user.may_have_lost_permission:
            raise InvariantViolation(f"a permitted watch of {user.name} was canceled: {response.cancel_reason}")

    def on_end(self, _code: int, _text: str) -> None:
        """See StreamClient."""

    def read_delay_s(self) -> float:
        """See StreamClient."""
        return self._delay_s


def create_auth_clients(cluster: Cluster, readers: int) -> Iterator[Client]:
    """The administrator and the readers."""
    admin = UserAdmin(cluster, 600)
    yield admin
    for number in range(readers):
        yield Reader(admin, 601 + number)
