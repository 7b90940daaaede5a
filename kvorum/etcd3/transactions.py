"""python-etcd3's transaction comparisons and operations."""

from __future__ import annotations

from collections.abc import Sequence

from kvorum.etcd3.utils import lease_to_id, to_bytes
from kvorum.pb import rpc_pb2 as rpc


class BaseCompare:
    """A comparison such as `transactions.value(key) == "x"`, which the server evaluates."""

    def __init__(self, key: str | bytes, range_end: str | bytes | None = None) -> None:
        self.key = key
        self.range_end = range_end
        self.value: object = None
        self.op: rpc.Compare.CompareResult | None = None

    def _with(self, op: rpc.Compare.CompareResult, value: object) -> BaseCompare:
        self.op, self.value = op, value
        return self

    def __eq__(self, other: object) -> BaseCompare:  # type: ignore[override]
        return self._with(rpc.Compare.EQUAL, other)

    def __ne__(self, other: object) -> BaseCompare:  # type: ignore[override]
        return self._with(rpc.Compare.NOT_EQUAL, other)

    def __lt__(self, other: object) -> BaseCompare:
        return self._with(rpc.Compare.LESS, other)

    def __gt__(self, other: object) -> BaseCompare:
        return self._with(rpc.Compare.GREATER, other)

    __hash__ = None  # type: ignore[assignment]

    def build_message(self) -> rpc.Compare:
        """Build the protobuf message. Raises ValueError without a comparison."""
        if self.op is None:
            raise ValueError("op must be one of =, !=, < or >")
        message = rpc.Compare(key=to_bytes(self.key), result=self.op)
        if self.range_end is not None:
            message.range_end = to_bytes(self.range_end)
        self.build_compare(message)
        return message

    def build_compare(self, compare: rpc.Compare) -> None:
        """Set the comparison's target and value."""
        raise NotImplementedError

    @property
    def _number(self) -> int:
        return int(self.value)  # type: ignore[call-overload, no-any-return]


class Value(BaseCompare):
    """The value of a key."""

    def build_compare(self, compare: rpc.Compare) -> None:
        compare.target = rpc.Compare.VALUE
        compare.value = to_bytes(self.value)  # type: ignore[arg-type]


class Version(BaseCompare):
    """The number of puts since the key's creation."""

    def build_compare(self, compare: rpc.Compare) -> None:
        compare.target = rpc.Compare.VERSION
        compare.version = self._number


class Create(BaseCompare):
    """The key's create revision."""

    def build_compare(self, compare: rpc.Compare) -> None:
        compare.target = rpc.Compare.CREATE
        compare.create_revision = self._number


class Mod(BaseCompare):
    """The revision at which a key was last put."""

    def build_compare(self, compare: rpc.Compare) -> None:
        compare.target = rpc.Compare.MOD
        compare.mod_revision = self._number


class Put:
    """Write a key."""

    def __init__(self, key: str | bytes, value: str | bytes, lease: object = None, prev_kv: bool = False) -> None:
        self.key = key
        self.value = value
        self.lease = lease
        self.prev_kv = prev_kv

    def to_message(self) -> rpc.RequestOp:
        """Build the protobuf message."""
        put = rpc.PutRequest(
            key=to_bytes(self.key), value=to_bytes(self.value), lease=lease_to_id(self.lease), prev_kv=self.prev_kv
        )
        return rpc.RequestOp(request_put=put)


class Get:
    """Read a key or a range."""

    def __init__(self, key: str | bytes, range_end: str | bytes | None = None) -> None:
        self.key = key
        self.range_end = range_end

    def to_message(self) -> rpc.RequestOp:
        """Build the protobuf message."""
        get = rpc.RangeRequest(key=to_bytes(self.key), range_end=to_bytes(self.range_end or b""))
        return rpc.RequestOp(request_range=get)


class Delete:
    """Delete a key or a range."""

    def __init__(self, key: str | bytes, range_end: str | bytes | None = None, prev_kv: bool = False) -> None:
        self.key = key
        self.range_end = range_end
        self.prev_kv = prev_kv

    def to_message(self) -> rpc.RequestOp:
        """Build the protobuf message."""
        delete = rpc.DeleteRangeRequest(
            key=to_bytes(self.key), range_end=to_bytes(self.range_end or b""), prev_kv=self.prev_kv
        )
        return rpc.RequestOp(request_delete_range=delete)


class Txn:
    """A transaction within another."""

    def __init__(
        self,
        compare: Sequence[BaseCompare],
        success: Sequence[Operation] | None = None,
        failure: Sequence[Operation] | None = None,
    ) -> None:
        self.compare = compare
        self.success = success
        self.failure = failure

    def to_request(self) -> rpc.TxnRequest:
        """Build the protobuf request."""
        return rpc.TxnRequest(
            compare=[compare.build_message() for compare in self.compare],
            success=[operation.to_message() for operation in self.success or ()],
            failure=[operation.to_message() for operation in self.failure or ()],
        )

    def to_message(self) -> rpc.RequestOp:
        """Build the protobuf message."""
        return rpc.RequestOp(request_txn=self.to_request())


Operation = Put | Get | Delete | Txn


class Transactions:
    """The comparisons and operations, as `client.transactions` exposes them."""

    value = Value
    version = Version
    create = Create
    mod = Mod
    put = Put
    get = Get
    delete = Delete
    txn = Txn
