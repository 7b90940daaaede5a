"""Permission checks for replaying etcd's WAL during migration, where etcd checks less than kvorum.

etcd authorizes lease grants, compactions and alarms before proposing them, if at all, so those in its WAL were allowed.
"""

from __future__ import annotations

from typing import Final

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.machine.alarms import Alarms
from kvorum.node.apply.machine.auth.authorizer import Authorizer, LeaseKeys
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.check import has_put
from kvorum.node.links.requests import Op
from kvorum.pb.rpc_pb2 import RequestOp, TxnRequest

_CHECKED_BEFORE_PROPOSAL: Final = frozenset({Op.LEASE_GRANT, Op.COMPACT, Op.ALARM})


class EtcdAuthorizer(Authorizer):
    """An Authorizer with etcd's apply-time rules. `is_lax` selects those of etcd 3.5 and earlier."""

    def __init__(self, users: AuthStore, leases: LeaseKeys, alarms: Alarms) -> None:
        super().__init__(users, leases)
        self.is_lax = True
        self._alarms = alarms

    def check(self, op: int, caller: bytes, body: bytes) -> None:
        """See Authorizer. Lax releases skip permission checks while an alarm is active."""
        if op in _CHECKED_BEFORE_PROPOSAL or (self.is_lax and self._alarms.rejection(grows=True) is not None):
            return
        super().check(op, caller, body)

    def begin_txn_check(self, caller: bytes, body: bytes) -> None:
        self.check(Op.TXN, caller, body)

    def may_grow(self, request: TxnRequest) -> bool:
        """Whether NOSPACE rejects a transaction. Lax releases ignore nested transactions (X26)."""
        if not self.is_lax:
            return has_put(request)
        return any(
            operation.HasField("request_put") for branch in (request.success, request.failure) for operation in branch
        )

    def _check_operation(self, caller: bytes, operation: RequestOp, nested: list[TxnRequest]) -> None:
        """Lax releases ignore nested transactions (X26) and check only the key of a put."""
        if not self.is_lax or operation.HasField("request_range") or operation.HasField("request_delete_range"):
            super()._check_operation(caller, operation, nested)
        elif operation.HasField("request_put") and not self._users.permissions_for(caller).may_write(
            operation.request_put.key
        ):
            raise ApiError(errors.PERMISSION_DENIED)

    def _check_lease_write(self, caller: bytes, lease_id: int) -> None:
        """Any client may revoke a lease without keys."""
        if self._leases.keys_of(lease_id):
            super()._check_lease_write(caller, lease_id)
