"""--enable-auth: enables authentication before the member accepts its first client.

It proposes the same log entries as `kvorumctl auth enable`, so the other members need not know the flag. A restore
with --disable-auth overrides the flag for good, because the flag is the installer's default.
"""

from collections.abc import Callable
from typing import Final

from kvorum import errors
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.call import CallbackCall
from kvorum.errors import Status
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.links.requests import INTERNAL_USER, Op
from kvorum.pb.auth_pb2 import UserAddOptions
from kvorum.pb.operator_pb2 import DescribeRequest, Description
from kvorum.pb.rpc_pb2 import AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest

_STEPS: Final = (
    (Op.USER_ADD, AuthUserAddRequest(name="root", options=UserAddOptions(no_password=True))),
    (Op.ROLE_ADD, AuthRoleAddRequest(name="root")),
    (Op.USER_GRANT_ROLE, AuthUserGrantRoleRequest(user="root", role="root")),
    (Op.AUTH_ENABLE, AuthEnableRequest()),
)


class AuthEnabler:
    """Every step is idempotent, so all fronts of all members may take them at once. `on_ready` runs once."""

    def __init__(self, calls: KeyspaceCalls, logger: Logger, on_ready: Callable[[], None]) -> None:
        self._calls = calls
        self._logger = logger
        self._on_ready: Callable[[], None] | None = on_ready
        self._is_proposing = False
        self._is_done = False
        self._logged_error: Status | None = None

    def advance(self) -> None:
        """Called periodically, because proposals can be lost."""
        self._is_done |= self._calls.auth_enabled
        # An inactive keyspace rejects the steps, as it rejects clients, and an operator must connect to promote it.
        if self._is_done or self._calls.rejection is not None:
            on_ready, self._on_ready = self._on_ready, None
            if on_ready is not None:
                on_ready()
        elif not self._is_proposing:
            self._is_proposing = True
            request = DescribeRequest(immediate=True).SerializeToString()
            self._calls.read(CallbackCall(self._on_described), Op.DESCRIBE, request, 0, INTERNAL_USER)

    def _on_described(self, result: bytes | Status) -> None:
        if isinstance(result, Status):
            self._is_proposing = False
        elif Description.FromString(result).origin.restore.lacked_auth:
            self._logger.warn(
                "ignoring --enable-auth, because the cluster was restored from a source without authentication",
                remedy="add the user root, and run `kvorumctl auth enable`",
            )
            self._is_done = True
            self.advance()
        else:
            self._propose(0)

    def _propose(self, step: int) -> None:
        def on_result(result: bytes | Status) -> None:
            self._is_proposing = False
            if isinstance(result, Status) and result not in (errors.USER_ALREADY_EXIST, errors.ROLE_ALREADY_EXIST):
                if result != self._logged_error:
                    self._logged_error = result
                    self._logger.warn("failed to enable authentication; retrying", error=result.message)
            elif step + 1 < len(_STEPS):
                self._propose(step + 1)
            else:
                self._logger.info("enabled authentication because of --enable-auth")

        op, request = _STEPS[step]
        self._is_proposing = True
        self._calls.propose(CallbackCall(on_result), op, request.SerializeToString(), INTERNAL_USER)
