"""The state machine without a member around it, for tools that execute log entries on a store."""

from __future__ import annotations

from collections.abc import Callable

from kvorum.base.etcd_files.page import CorruptFile
from kvorum.node import membership
from kvorum.node.apply.machine import alarms, lessor
from kvorum.node.apply.machine.auth import rows as auth_rows
from kvorum.node.apply.machine.auth.authorizer import Authorizer
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.apply.machine.state_machine import BrokenInvariant, StateMachine
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.message import HeaderFields
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.check import has_put
from kvorum.node.links.frames import Kind, Process, pack_frame
from kvorum.pb.rpc_pb2 import TxnRequest


class OfflineStore:
    def __init__(self, database: Database) -> None:
        self.lessor = lessor.Lessor()
        self.store = Store(database, self.lessor, HeaderFields(0, 0, 0))
        self.lessor.restore(
            *map(database.scan_table, (lessor.LEASE_TABLE, lessor.ATTACHED_TABLE, lessor.CHECKPOINT_TABLE))
        )
        self.alarms = alarms.Alarms(database.scan_table(alarms.TABLE))
        self.users = AuthStore(database.scan_table(auth_rows.TABLE))

    def new_machine(
        self, authorizer: Authorizer | None = None, may_grow: Callable[[TxnRequest], bool] = has_put
    ) -> StateMachine:
        """A machine whose member id and incarnation match no request, so that it produces no responses."""
        return StateMachine(
            member_id=0,
            incarnation=1,
            store=self.store,
            lessor=self.lessor,
            membership=membership.Membership.load(self.store.database.scan_table),
            alarms=self.alarms,
            users=self.users,
            compaction_waiters=_NoClients(),
            authorizer=authorizer,
            may_grow=may_grow,
        )


def execute_entries(machine: StateMachine, entries: bytes) -> None:
    """Executes and commits entries, each an `ENTRY_HEADER` and its data. Raises CorruptFile."""
    machine.load_frame(pack_frame(Process.RAFT, Kind.ENTRIES, 0, entries))
    try:
        while not machine.step():
            pass
        machine.finish_parked()
    except BrokenInvariant as error:
        raise CorruptFile(f"cannot replay the WAL: {error}") from error
    machine.commit()
    _, touched = machine.named.take_updates()
    for keyspace in (machine, *touched):
        keyspace.store.take_events()


class _NoClients:
    def add_waiter(self, origin: int, sequence: int, reply: bytes) -> None:
        raise AssertionError("no client waits for a request that is executed offline")
