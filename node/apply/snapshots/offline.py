"""The state machine without a member around it, for tools that execute log entries on a store."""

from __future__ import annotations

from kvorum.base.etcd_files.page import CorruptFile
from kvorum.node.apply.machine import lessor
from kvorum.node.apply.machine.state_machine import BrokenInvariant, StateMachine
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.message import HeaderFields
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.links.frames import Kind, Process, pack_frame


def offline_machine(database: Database) -> StateMachine:
    """A machine whose member id and incarnation match no request, so that it produces no responses."""
    leases = lessor.Lessor()
    return StateMachine(member_id=0, incarnation=1, store=Store(database, leases, HeaderFields(0, 0, 0)), lessor=leases)


def execute_entries(machine: StateMachine, entries: bytes) -> None:
    """Executes and commits entries, each an `ENTRY_HEADER` and its data. Raises CorruptFile."""
    machine.load_frame(pack_frame(Process.RAFT, Kind.ENTRIES, 0, entries))
    try:
        while not machine.step():
            pass
        machine.finish_parked_requests()
    except BrokenInvariant as error:
        raise CorruptFile(f"cannot replay the WAL: {error}") from error
    machine.commit()
    _, touched = machine.keyspaces.take_updates()
    for keyspace in (machine.default, *touched):
        keyspace.store.take_events()
