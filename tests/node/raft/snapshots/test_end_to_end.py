"""A snapshot from a leader's store to a follower's (checkpoint, transfer, acceptance, installation) while the leader
keeps writing."""

import asyncio
from pathlib import Path

import pytest

from kvorum.node.apply.host.checkpoint_info import read_in_subprocess
from kvorum.node.apply.host.host import ProcessHost
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.apply.snapshots.checkpoint import Checkpoints
from kvorum.node.processes.child import Role
from kvorum.node.raft.core import Message, MessageType
from kvorum.node.raft.snapshots.outgoing import OutgoingCheckpoints
from kvorum.node.snapshot_files import METRICS, Files, recover_snapshots
from kvorum.pb.internal_pb2 import MembershipState
from kvorum.pb.rpc_pb2 import HashKVRequest, HashKVResponse, PutRequest
from tests.node.apply.entries import MachineUnderTest, batch, bootstrap_entry, normal_entry
from tests.node.apply.fakes import LogCapture, child_context
from tests.node.apply.mvcc.store import IDENTITY, finish
from tests.node.apply.snapshots.harness import run_in_thread
from tests.node.raft.peers.members import run
from tests.node.raft.snapshots.harness import Follower, SenderPoolUnderTest
from tests.node.raft.snapshots.snapshots import FOLLOWER, LEADER, TERM
from tests.waiting import poll_until

pytestmark = [pytest.mark.live, pytest.mark.slow]

MIB = 1 << 20


def hash_kv(store: Store) -> tuple[int, int]:
    reading = store.begin_hash_kv(HashKVRequest().SerializeToString())
    reply = HashKVResponse.FromString(finish(reading, 1000))
    return reply.hash, reply.hash_revision


def test_follower_store_matches_leader_after_interrupted_snapshot_transfer(tmp_path: Path) -> None:
    async def test() -> None:
        (tmp_path / "leader").mkdir()
        leader = MachineUnderTest(tmp_path / "leader" / "db")
        (tmp_path / "leader" / "snap").mkdir()
        checkpoints = Checkpoints(
            leader.database,
            str(tmp_path / "leader" / "snap"),
            LogCapture().logger,
            run_in_thread=run_in_thread,
            read_checkpoint=read_in_subprocess,
            now=asyncio.get_running_loop().time,
            free_bytes=lambda: 1 << 40,
            on_duration=lambda _: None,
        )
        hashes = {}

        def write() -> None:
            index = leader.machine.dispatched_index + 1
            requests = [PutRequest(key=b"k%d-%d" % (index, i), value=b"v" * 50_000) for i in range(20)]
            leader.execute(normal_entry(batch(*requests)))
            hashes[index] = hash_kv(leader.store)

        leader.execute(bootstrap_entry())
        for _ in range(20):
            write()

        outgoing = OutgoingCheckpoints()
        assert outgoing.snapshot(0.0, 0) is None
        number = outgoing.take_request()
        assert number is not None
        checkpoints.request(number)
        payload = None
        while payload is None:
            write()
            payload = checkpoints.poll()
            await asyncio.sleep(0)
        created = outgoing.on_checkpoint(payload, 0.0)
        assert created is not None
        snapshot = outgoing.snapshot(0.0, 0)
        assert snapshot is created
        message = Message(MessageType.SNAP, FOLLOWER, LEADER, TERM, snapshot=snapshot)

        async with Follower(tmp_path / "follower" / "data" / "member") as follower:
            processes = SenderPoolUnderTest(follower)
            follower.proxy.cut_at = [10 * MIB]
            processes.pool.send(message, outgoing.begin_transfer(snapshot, FOLLOWER))
            write()
            await poll_until(lambda: bool(processes.results))
            assert processes.results == [(FOLLOWER, True)]
            outgoing.end_transfer(FOLLOWER, 0.0)
            (received,) = follower.under_test.received
            assert received == message
            follower.under_test.receiver.mark_for_install(snapshot.index)
            processes.pool.close()

        for path in outgoing.expire(1e9):
            Files().remove_tree(path)
        assert list((tmp_path / "leader" / "snap").iterdir()) == []

        child = child_context(tmp_path / "follower" / "data", Role.APPLY)
        log = LogCapture()
        host = ProcessHost(child.config.db_path, child.config.snap_path, child.lifeline, log.logger)
        recover_snapshots(child.config.snap_path, snapshot.index, Files())
        store = host.open_store(Lessor(), IDENTITY)
        assert store.cursor.index == snapshot.index
        assert hash_kv(store) == hashes[snapshot.index]
        assert [path.name for path in Path(child.config.snap_path).iterdir()] == [METRICS], "raft takes it at its start"
        state = MembershipState.FromString(snapshot.data)
        assert [member.ID for member in state.members] == [member.ID for member in leader.membership.members()]
        store.close()
        host.close()
        child.lifeline.close()
        leader.close()

    run(test)
