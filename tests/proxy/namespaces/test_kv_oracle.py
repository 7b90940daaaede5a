"""A namespace behaves like a store that has only its keys: two models of the store, side by side.

One has only the namespace's keys, unprefixed. The other also has foreign keys all around the prefix, and is called
through the rewriting. Both must respond alike, and the foreign keys must not change.
"""

from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from kvorum.pb.rpc_pb2 import (
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from kvorum.proxy.namespaces import calls
from kvorum.proxy.namespaces.namespace import Namespace
from tests.node.apply.mvcc.model import Model
from tests.node.apply.mvcc.store import outcome
from tests.node.apply.mvcc.strategies import DELETES, PUTS, RANGES, txns
from tests.seeds import rounds

pytestmark = [pytest.mark.rounds, pytest.mark.slow]

PREFIXES = (b"t/", b"\xff", b"a\xff", b"a", b"\0")


def neighbours(prefix: bytes) -> list[bytes]:
    """Foreign keys as close to the namespace as possible."""
    nearest = [prefix, prefix[:-1], prefix[:-1] + bytes((max(prefix[-1] - 1, 0),)), b"\0", b"a", b"b", b"z", b"\xff"]
    if Namespace(prefix).end != b"\0":
        nearest += [Namespace(prefix).end, Namespace(prefix).end + b"a", Namespace(prefix).end + b"\0"]
    return [key for key in nearest if key and (key == prefix or not key.startswith(prefix))]


class NamespaceMachine(RuleBasedStateMachine):
    @initialize(prefix=st.sampled_from(PREFIXES))
    def open(self, prefix: bytes) -> None:
        self.namespace = Namespace(prefix)
        self.isolated = Model()
        self.shared = Model()

    def foreign_keys(self) -> dict[bytes, Any]:
        prefix = self.namespace.prefix
        live = self.shared.live()
        return {key: kv for key, kv in live.items() if key == prefix or not key.startswith(prefix)}

    def call_through_namespace(self, path: str, method: Any, request_type: Any, reply_type: Any, message: bytes) -> Any:
        before = self.foreign_keys()
        parsed, strip = calls.UNARY[path].apply(self.namespace, message)
        request = parsed.SerializeToString()
        reply = outcome(method, request_type.FromString(request))
        assert self.foreign_keys() == before
        if not isinstance(reply, reply_type):
            return reply
        raw = reply.SerializeToString()
        return reply_type.FromString(strip(self.namespace, raw) if strip is not None else raw)

    @rule(data=st.data(), value=st.binary(max_size=3))
    def put_foreign_key(self, data: st.DataObject, value: bytes) -> None:
        key = data.draw(st.sampled_from(neighbours(self.namespace.prefix)))
        self.shared.put(PutRequest(key=key, value=value))
        self.isolated.revision += 1

    @rule(request=PUTS)
    def put(self, request: PutRequest) -> None:
        response = self.call_through_namespace(
            "/etcdserverpb.KV/Put", self.shared.put, PutRequest, PutResponse, request.SerializeToString()
        )
        assert response == outcome(self.isolated.put, request)

    @rule(request=RANGES)
    def range(self, request: RangeRequest) -> None:
        response = self.call_through_namespace(
            "/etcdserverpb.KV/Range", self.shared.range, RangeRequest, RangeResponse, request.SerializeToString()
        )
        assert response == outcome(self.isolated.range, request)

    @rule(request=DELETES)
    def delete(self, request: DeleteRangeRequest) -> None:
        response = self.call_through_namespace(
            "/etcdserverpb.KV/DeleteRange",
            self.shared.delete_range,
            DeleteRangeRequest,
            DeleteRangeResponse,
            request.SerializeToString(),
        )
        assert response == outcome(self.isolated.delete_range, request)

    @rule(request=txns(2))
    def txn(self, request: TxnRequest) -> None:
        response = self.call_through_namespace(
            "/etcdserverpb.KV/Txn", self.shared.txn, TxnRequest, TxnResponse, request.SerializeToString()
        )
        assert response == outcome(self.isolated.txn, request)


TestNamespaceBehavesLikeIsolatedStore = NamespaceMachine.TestCase
TestNamespaceBehavesLikeIsolatedStore.settings = settings(
    max_examples=rounds(60), stateful_step_count=30, deadline=None
)
