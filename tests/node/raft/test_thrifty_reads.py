"""ReadIndex rounds that involve no more members than a quorum needs."""

from random import Random

import pytest

from kvorum.node.raft.core import ConfState, HardState, MemoryStorage, MessageType, RaftConfig, RawNode, Snapshot


class Cores:
    """Member 1 leads. Members in `older` run without `quorum_only_reads`."""

    def __init__(self, voters=(1, 2, 3), learners=(), outgoing=(), older=()):
        state = ConfState(voters, outgoing, learners)
        self.nodes, self.logs, self.reads, self.partitioned = {}, {}, [], set()
        for member in {*voters, *learners, *outgoing}:
            log = self.logs[member] = MemoryStorage()
            log.install(Snapshot(1, 1, state))
            config = RaftConfig(member, 10, 1, quorum_only_reads=member not in older)
            self.nodes[member] = RawNode(config, log, HardState(1, 0, 1), state, Random(member))
        self.nodes[1].campaign()
        self.settle()

    def output(self, member):
        node, messages = self.nodes[member], []
        while node.has_ready():
            ready = node.ready()
            self.logs[member].append(ready.entries)
            self.reads += [read.context for read in ready.read_states]
            messages += ready.messages
            node.advance()
        return messages

    def settle(self):
        """Returns the receivers of heartbeats."""
        heartbeats = []
        while messages := [message for member in self.nodes for message in self.output(member)]:
            for message in messages:
                if message.type is MessageType.HEARTBEAT:
                    heartbeats.append(message.to)
                if not {message.sender, message.to} & self.partitioned:
                    self.nodes[message.to].step(message)
        return heartbeats

    def read(self, member, context=b"read"):
        self.nodes[member].read_index(context)
        return self.settle()


@pytest.mark.parametrize(
    ("group", "heartbeats"),
    [
        ({}, []),
        ({"older": (2,)}, [2, 3]),
        ({"voters": (1, 2, 3, 4)}, [2, 3, 4]),
        ({"voters": (1, 3), "learners": (2,)}, [2, 3]),
        ({"outgoing": (1, 3, 4)}, [2, 3, 4]),
    ],
)
def test_heartbeats_are_skipped_only_if_requester_and_leader_are_a_quorum(group, heartbeats):
    cores = Cores(**group)
    assert cores.read(2) == heartbeats
    assert cores.reads == [b"read"]


@pytest.mark.parametrize("is_delayed", [True, False])
def test_deposed_leader_confirms_no_read_that_began_after_it_was_deposed(is_delayed):
    cores = Cores()
    cores.nodes[2].read_index(b"before")
    (before,) = cores.output(2)
    cores.partitioned = {1}
    cores.nodes[3].campaign()
    cores.settle()
    cores.nodes[2].read_index(b"after")
    (after,) = cores.output(2)
    cores.read(1, b"stale")
    cores.nodes[1].step(before if is_delayed else after)
    responses = [message.entries[0][3] for message in cores.output(1) if message.type is MessageType.READ_INDEX_RESP]
    assert responses == ([b"before"] if is_delayed else [])
    assert cores.reads == []


@pytest.mark.parametrize("notice", [RawNode.tick, lambda node: node.report_unreachable(2)])
def test_read_index_heartbeats_go_to_last_quorum_until_one_member_fails(notice):
    cores = Cores()
    assert cores.read(1, b"a") == [2, 3]
    assert cores.read(1, b"b") == [2]
    cores.partitioned = {2}
    cores.read(1, b"c")
    assert cores.reads == [b"a", b"b"]
    notice(cores.nodes[1])
    cores.settle()
    assert cores.read(1, b"d") == [3]
    assert cores.reads == [b"a", b"b", b"c", b"d"]
