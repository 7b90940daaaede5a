"""Random sequences of everything the store does, against the plain model, with crashes and failing writes between."""

import shutil
import tempfile
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from kvorum import errors
from kvorum.base.runtime.memory import shares
from kvorum.errors import Status
from kvorum.node.apply.mvcc import compaction, engine, migration, past, scans, sorting
from kvorum.node.guarded_txn import parse_guarded_put
from kvorum.pb.rpc_pb2 import (
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    TxnRequest,
    TxnResponse,
)
from tests.node.apply.mvcc.model import LEASES, Model
from tests.node.apply.mvcc.store import DiskFullError, StoreUnderTest, outcome
from tests.node.apply.mvcc.strategies import (
    DELETES,
    ENDS,
    KEYS,
    PUTS,
    RANGES,
    REVISIONS,
    txns,
)
from tests.node.transactions import guarded
from tests.seeds import rounds

pytestmark = [pytest.mark.rounds, pytest.mark.slow]


class StoreMachine(RuleBasedStateMachine):
    @initialize(
        cache_bytes=st.sampled_from([0, 2000, 1 << 20]),
        back_rows=st.sampled_from([0, 3, past.DELTA_BUDGET_ROWS]),
        delta_bytes=st.sampled_from([100, 4000, shares.changed_keys]),
        scan_factor=st.sampled_from([0, 1, compaction.SCAN_FACTOR]),
        is_migrated=st.booleans(),
        short_scan_keys=st.sampled_from([-1, past.SHORT_SCAN_KEYS]),
        max_skipped=st.sampled_from([1, scans.MAX_SKIPPED]),
    )
    def open(
        self,
        cache_bytes: int,
        back_rows: int,
        delta_bytes: int,
        scan_factor: int,
        is_migrated: bool,
        short_scan_keys: int,
        max_skipped: int,
    ) -> None:
        self.limits = pytest.MonkeyPatch()
        self.limits.setattr(past, "DELTA_BUDGET_ROWS", back_rows)
        self.limits.setattr(past, "SHORT_SCAN_KEYS", short_scan_keys)
        self.limits.setattr(scans, "MAX_SKIPPED", max_skipped)
        self.limits.setattr(shares, "changed_keys", delta_bytes)
        self.limits.setattr(compaction, "SCAN_FACTOR", scan_factor)
        self.limits.setattr(sorting, "MAX_SINGLE_RUN_ROWS", 1)
        self.limits.setattr(engine, "LARGE_VALUE_BYTES", 11)
        self.limits.setattr(migration, "SLICE_BYTES", 1)
        self.directory = Path(tempfile.mkdtemp(prefix="kvorum-mvcc-"))
        self.store = StoreUnderTest(self.directory / "db", cache_bytes=cache_bytes)
        self.model = Model()
        self.committed = Model()
        if is_migrated:
            self.migrate()
            self.commit()

    @rule()
    def migrate(self) -> None:
        store = self.store.store
        if store.database.format < 3:
            store.migration.begin(has_keys=True)
        elif store.migration.has_rows:
            store.migration.step()

    @rule(put=PUTS, is_current=st.booleans())
    def guarded_put(self, put: PutRequest, is_current: bool) -> None:
        live = self.model.live().get(put.key)
        request = guarded(put.key, live.mod_revision if live and is_current else 0, put.value + b"v", abs(put.lease))
        reply = self.store.store.guarded_put(parse_guarded_put(request.SerializeToString()))
        if reply is None:
            self.txn(request)
        else:
            assert TxnResponse.FromString(reply) == self.model.txn(request)

    def teardown(self) -> None:
        if hasattr(self, "store"):
            self.store.store.close()
            shutil.rmtree(self.directory)
            self.limits.undo()

    @rule(request=PUTS)
    def put(self, request: PutRequest) -> None:
        ours = outcome(self.store.store.put, request.SerializeToString())
        theirs = outcome(self.model.put, request)
        assert (PutResponse.FromString(ours) if isinstance(ours, bytes) else ours) == theirs

    @rule(request=DELETES)
    def delete(self, request: DeleteRangeRequest) -> None:
        ours = DeleteRangeResponse.FromString(self.store.store.delete_range(request.SerializeToString()))
        assert ours == self.model.delete_range(request)

    @rule(request=txns(2))
    def txn(self, request: TxnRequest) -> None:
        ours = outcome(self.store.store.txn, request.SerializeToString())
        theirs = outcome(self.model.txn, request)
        assert (TxnResponse.FromString(ours) if isinstance(ours, bytes) else ours) == theirs

    @rule(request=RANGES, slice_rows=st.sampled_from([None, 1, 3]))
    def range(self, request: RangeRequest, slice_rows: int | None) -> None:
        def ours() -> Any:
            return self.store.send_range(request, slice_rows=slice_rows)

        assert outcome(ours) == outcome(self.model.range, request)

    @rule(key=KEYS, end=ENDS, limit=st.integers(-1, 4), back=st.integers(0, 5), slice_rows=st.sampled_from([1, 100]))
    def stream(self, key: bytes, end: bytes, limit: int, back: int, slice_rows: int) -> None:
        revision = max(0, self.model.revision - back) if back else 0
        request = RangeRequest(key=key, range_end=end, limit=limit, revision=revision)

        def ours() -> Any:
            messages = [message.range_response for message in self.store.stream(request, slice_rows=slice_rows)]
            whole = messages[-1]
            kvs = [kv for message in messages for kv in message.kvs]
            del whole.kvs[:]
            whole.kvs.extend(kvs)
            return whole

        assert outcome(ours) == outcome(self.model.range, request)

    @rule(revision=REVISIONS)
    def compact(self, revision: int) -> None:
        assert isinstance(outcome(self.store.compact, revision), Status) == isinstance(
            outcome(self.model.compact, revision), Status
        )
        assert self.store.store.compacted_revision == self.model.compacted

    @rule(rows=st.integers(1, 5))
    def delete_compacted(self, rows: int) -> None:
        self.store.store.compaction.step(rows)

    @rule()
    def commit(self) -> None:
        self.store.commit()
        self.committed = self.model.copy()

    @rule(failures=st.integers(1, 2))
    def disk_full(self, failures: int) -> None:
        self.store.database.failures = failures
        for _ in range(failures):
            with pytest.raises(DiskFullError):
                self.store.commit()
        self.commit()

    @precondition(lambda self: not self.store.store.compaction.is_idle)
    @rule()
    def disk_full_in_a_compaction(self) -> None:
        self.store.database.failures = 1
        try:
            self.store.store.compaction.step(3)
        except DiskFullError:
            assert self.store.database.failures == 0
        self.store.database.failures = 0

    @rule()
    def crash(self) -> None:
        """Everything since the last commit is gone; raft would send it again."""
        self.store.reopen()
        self.model = self.committed.copy()
        self.store.leases.attached = {lease: set() for lease in LEASES}
        for key, kv in self.model.live().items():
            if kv.lease:
                self.store.leases.attached[kv.lease].add(key)

    @rule(start=REVISIONS, max_rows=st.integers(1, 6))
    def history(self, start: int, max_rows: int) -> None:
        start = max(start, 1)

        def ours() -> Any:
            events = []
            position = start
            while position <= self.model.revision:
                slice_events, done = self.store.store.history(
                    position, max_rows=max_rows, max_bytes=1 << 20, want_prev=True
                )
                events += slice_events
                position = done + 1
            return events

        if start > self.model.revision:
            return
        assert outcome(ours) == outcome(self.model.history, start, self.model.revision)

    @rule(revision=REVISIONS, slice_rows=st.sampled_from([1, 1000]))
    def hash_kv(self, revision: int, slice_rows: int) -> None:
        self.commit()
        response = outcome(lambda: self.store.hash_kv(revision, slice_rows=slice_rows))
        if revision > 0 and self.store.store.compaction.hash_of(revision) is not None:
            return  # a stored hash, tested separately
        if revision > self.model.revision:
            assert response == errors.FUTURE_REV
        elif 0 < revision < self.model.compacted:
            assert response == errors.COMPACTED
        else:
            assert response.hash == self.model.hash_kv(revision or self.model.revision)
            assert response.hash_revision == (revision or self.model.revision)
            assert response.compact_revision == self.model.compacted
            assert response.header == self.model.header()

    @invariant()
    def leases_agree(self) -> None:
        if not hasattr(self, "store"):
            return
        attached: dict[int, set[bytes]] = {lease: set() for lease in LEASES}
        for key, kv in self.model.live().items():
            if kv.lease:
                attached[kv.lease].add(key)
        assert self.store.leases.attached == attached
        assert self.store.revision == self.model.revision


TestStore = StoreMachine.TestCase
TestStore.settings = settings(
    max_examples=rounds(60), stateful_step_count=30, deadline=None, suppress_health_check=list(HealthCheck)
)
