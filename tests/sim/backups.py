"""Clients that take snapshots while others write, and compare each file with the model.

The product's own code writes the file, from a checkpoint of the simulated database. Streaming it through the front is
not simulated.
"""

from __future__ import annotations

import json
import tempfile

from kvorum.base.etcd_files.contents import V2_BUCKET
from kvorum.base.etcd_files.layout import FINISHED, SCHEDULED
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.node.apply.v2.listing import Listing
from kvorum.node.apply.v2.restore import restore_tree
from kvorum.node.apply.v2.rows import ROOT
from kvorum.node.apply.v2.tree import Tree
from kvorum.node.links.v2 import EVENT, RECURSIVE, Action, Request
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import RangeRequest, RangeResponse
from tests.linearizability import v2
from tests.linearizability.history import Operation, Session
from tests.sim.clients import Client, ClusterView, random_serving_front
from tests.sim.cluster import InvariantViolation
from tests.sim.database import DatabaseFiles, SimulatedDatabase
from tests.sim.member import Generation

ROW_BYTES = 17
"""The row key of a version: its main revision, `_` and its sub-revision. A tombstone has one more byte."""

ALL_KEYS = RangeRequest(key=b"\0", range_end=b"\0", serializable=True)

TIMEOUT_S = 5.0


class SnapshotContents:
    def __init__(self, data: bytes) -> None:
        with tempfile.TemporaryFile() as file:
            file.write(data)
            file.flush()
            database = BackupDatabase(file.fileno())
            rows = list(database.rows(b"key"))
            meta = dict(database.rows(b"meta"))
            self.v2_rows = list(database.rows(V2_BUCKET))
            self.leases = {int.from_bytes(row, "big") for row, _ in database.rows(b"lease")}
        self.compacted = max(
            (int.from_bytes(meta[name][:8], "big") for name in (FINISHED, SCHEDULED) if name in meta), default=0
        )
        self.revisions: dict[int, list[Event]] = {}
        """The remaining events of each revision; complete after `compacted`."""
        self.current: dict[bytes, KeyValue] = {}
        for row, value in rows:
            revision = int.from_bytes(row[:8], "big")
            kv = KeyValue.FromString(value)
            if len(row) > ROW_BYTES:
                event = Event(type=Event.DELETE, kv=KeyValue(key=kv.key, mod_revision=revision))
                self.current.pop(kv.key, None)
            else:
                event = Event(kv=kv)
                self.current[kv.key] = kv
            self.revisions.setdefault(revision, []).append(event)
        self.revision = max(self.revisions, default=1)


class BackupClient(Client):
    """Takes snapshots in a loop. The checker sees each as a range over all keys at that member."""

    def __init__(self, servers: ClusterView, number: int) -> None:
        super().__init__(servers, number)
        self.think_time_s = 0.2

    def send_next_request(self) -> None:
        generation = self.pick_generation()
        front = random_serving_front(self.scheduler, generation)
        if generation is None or front is None:
            self.schedule_next()
            return
        began_s = self.scheduler.now_s
        is_finished = False

        def finish(path: str | None) -> None:
            nonlocal is_finished
            if path is not None:
                data = generation.member.disk.databases.read_and_remove(path)
                assert data is not None, f"{path} is not there"
                if not is_finished:
                    self._compare(generation, began_s, SnapshotContents(data))
            if not is_finished:
                is_finished = True
                timer.cancel()
                self.schedule_next()

        timer = self.scheduler.call_after(TIMEOUT_S, lambda: finish(None))
        front.worker.post(lambda: front.take_snapshot(finish))

    def _compare(self, generation: Generation, began_s: float, snapshot: SnapshotContents) -> None:
        known = self.cluster_view.history.revisions
        for revision in range(snapshot.compacted + 1, snapshot.revision + 1):
            events = list(known[revision - 2].events) if revision > 1 else []
            if snapshot.revisions.get(revision, []) != events:
                raise InvariantViolation(
                    f"a snapshot has at revision {revision} {snapshot.revisions.get(revision)}, not {events}"
                )
        missing_leases = {kv.lease for kv in snapshot.current.values() if kv.lease} - snapshot.leases
        if missing_leases:
            raise InvariantViolation(
                f"a snapshot at revision {snapshot.revision} has keys of the leases {missing_leases}, but not these"
            )
        kvs = [snapshot.current[key] for key in sorted(snapshot.current)]
        found = RangeResponse(kvs=kvs, count=len(kvs))
        found.header.revision = snapshot.revision
        session = Session(generation.member.id, generation.number)
        self.cluster_view.history.operations.append(Operation(began_s, self.scheduler.now_s, session, ALL_KEYS, found))
        if generation.world.settings.v2:
            self._compare_v2(began_s, snapshot)

    def _compare_v2(self, began_s: float, snapshot: SnapshotContents) -> None:
        """To the checker the restored tree is a listing, and its event window a watch."""
        database = SimulatedDatabase(DatabaseFiles())
        restore_tree(snapshot.v2_rows, database, lambda index: index)
        tree = Tree(database)
        listing = Listing(database, b"", Request(Action.GET, flags=RECURSIVE), ROOT, is_sliced=False).step(1 << 20)
        read = v2.Operation(v2.EVERYTHING, began_s, self.scheduler.now_s, tree.state.index, json.loads(listing))
        watch = v2.Watch("", True, tree.window.oldest_index)
        for packed in tree.window.events_from(watch.start):
            event = json.loads(packed[EVENT.size + EVENT.unpack_from(packed)[2] :])
            if watch.covers(event["node"]["key"]):
                watch.events.append(event)
        self.cluster_view.v2.operations.append(read)
        self.cluster_view.v2.watches.append(watch)
