"""What etcd looks at when it executes an entry of its log, where that is less than what we look at.

Whether somebody may have a lease, compact or set an alarm it looks at before it logs the request, if at all: one that
stands in the log was allowed.
"""

from __future__ import annotations

from typing import Final

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.machine.alarms import Alarms
from kvorum.node.apply.machine.auth.guard import Authorizer, LeaseKeys
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.check import has_put
from kvorum.node.links.requests import Op
from kvorum.pb.rpc_pb2 import RequestOp, TxnRequest

_LOOKED_AT_BEFORE: Final = frozenset({Op.LEASE_GRANT, Op.COMPACT, Op.ALARM})


class EtcdAuthorizer(Authorizer):
    """`is_lax` while the log goes on as releases up to 3.5 executed it."""

    def __init__(self, users: AuthStore, leases: LeaseKeys, alarms: Alarms) -> None:
        super().__init__(users, leases)
        self.is_lax = True
        self._alarms = alarms

    def check(self, op: int, asks: bytes, body: bytes) -> None:
        """See Guard. The lax ones look at no rights while an alarm is on."""
        if op in _LOOKED_AT_BEFORE or (self.is_lax and self._alarms.refusal(grows=True) is not None):
            return
        super().check(op, asks, body)

    def may_grow(self, request: TxnRequest) -> bool:
        """Whether NOSPACE refuses a transaction. The lax ones do not look into nested ones (X26)."""
        if not self.is_lax:
            return has_put(request)
        return any(one.HasField("request_put") for branch in (request.success, request.failure) for one in branch)

    def _check_operation(self, asks: bytes, operation: RequestOp) -> None:
        """The lax ones do not look into nested transactions (X26), and of a put they look at the key alone."""
        if not self.is_lax or operation.HasField("request_range") or operation.HasField("request_delete_range"):
            super()._check_operation(asks, operation)
        elif operation.HasField("request_put") and not self._users.rights(asks).may_write(operation.request_put.key):
            raise ApiError(errors.PERMISSION_DENIED)

    def _write_lease(self, asks: bytes, lease_id: int) -> None:
        """Anybody may revoke a lease without keys."""
        if self._leases.keys_of(lease_id):
            super()._write_lease(asks, lease_id)
