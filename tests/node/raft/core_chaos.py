"""Random events and faults for a simulated group, and a liveness check once the faults stop."""

from kvorum.node.raft.core import ChangeType, ConfChange, RawNode, Role, Transition
from tests.node.raft.core_group import POOL, Group
from tests.node.raft.core_member import CALM, Member


class ChaosGroup(Group):
    """`step` injects a random event or fault; `settle` stops the faults and checks for progress."""

    def step(self) -> None:
        """One thing happens."""
        random, chaos = self.random, self.chaos
        chance = random.random
        for member in self.members.values():
            if member.node is None and chance() < 0.02:
                self.start(member)
                return
        running = self.running()
        if not running:
            return
        member = random.choice(running)
        if chance() < chaos.crash:
            self.crash(member)
            return
        if chance() < chaos.partition:
            self.partition()
        if chance() < chaos.change:
            self.propose_change(self.pick_target(member))
        draw = chance()
        if draw < 0.45 and self.network:
            self.deliver()
        elif draw < 0.8:
            self.work(member)
        elif draw < 0.88:
            self.record(f"tick {member.id}")
            self.call_node(member, RawNode.tick)
        elif draw < 0.93:
            self.propose(self.pick_target(member))
        elif draw < 0.97:
            self.read(self.pick_target(member))
        else:
            self.rare_event(member)
        if member.node is not None and member.node.has_ready() and chance() < 0.7:
            self.handle_ready(member)

    def pick_target(self, member: Member) -> Member:
        """The member that a client or operator contacts: usually the newest leader, otherwise the given one."""
        leaders = [other for other in self.running() if other.raft.role is Role.LEADER]
        if not leaders or self.random.random() < 0.2:
            return member
        return max(leaders, key=lambda leader: leader.raft.term)

    def work(self, member: Member) -> None:
        """Runs one piece of a member's pending local work."""
        assert member.node is not None
        if member.local:
            self.deliver_local(member)
        elif member.append_work and self.random.random() < 0.6:
            self.append_thread(member)
        elif member.apply_work:
            self.apply_thread(member)
        elif member.node.has_ready():
            self.handle_ready(member)

    def propose(self, member: Member) -> None:
        """A client writes."""
        self.proposed += 1
        data = b"%d" % self.proposed
        self.record(f"propose {member.id} {data!r}")
        self.call_node(member, lambda node: node.propose(data))

    def read(self, member: Member) -> None:
        """A client reads."""
        context = b"read %d" % len(self.history)
        self.reads[context] = max(self.committed)
        self.record(f"read {member.id}")
        self.call_node(member, lambda node: node.read_index(context))

    def propose_change(self, member: Member) -> None:
        """The operator changes the group."""
        random = self.random
        kinds = (ChangeType.ADD_VOTER, ChangeType.ADD_VOTER, ChangeType.ADD_LEARNER, ChangeType.REMOVE)
        count = random.choice((0, 1, 1, 1, 2, 3))
        changes = tuple((random.choice(kinds), random.choice(POOL)) for _ in range(count))
        transition = random.choice(tuple(Transition)) if changes else Transition.AUTO
        change = ConfChange(changes, transition)
        self.record(f"propose {member.id} {change}")
        single = count == 1 and transition is Transition.AUTO and random.random() < 0.5
        self.call_node(member, lambda node: node.propose_conf_change(change, single=single))

    def partition(self) -> None:
        """Some links, one-way, some halves of the group, or none are cut off from now on."""
        random = self.random
        kind = random.choice(("heal", "heal", "heal", "halves", "one-way", "links"))
        links = [(sender, to) for sender in POOL for to in POOL if sender != to]
        half = set(random.sample(POOL, 2))
        match kind:
            case "heal":
                self.blocked = set()
            case "halves":
                self.blocked = {link for link in links if (link[0] in half) != (link[1] in half)}
            case "one-way":
                self.blocked = {link for link in links if link[0] in half and link[1] not in half}
            case _:
                self.blocked = set(random.sample(links, 6))
        self.record(f"blocked {sorted(self.blocked)}")

    def rare_event(self, member: Member) -> None:
        """An infrequent action of the raft process."""
        random = self.random
        disk = member.disk
        match random.choice(("flush", "compact", "busy", "transfer", "campaign", "forget", "report")):
            case "flush":
                self.flush(member)
            case "compact":
                if disk.first_index <= member.flushed:
                    index = random.randint(disk.first_index, member.flushed)
                    disk.compact(index)
                    self.record(f"compact {member.id} {index}")
            case "busy":
                disk.busy = not disk.busy
            case "transfer":
                to = random.choice(POOL)
                self.record(f"transfer {member.id} {to}")
                self.call_node(member, lambda node: node.transfer_leader(to))
            case "campaign":
                self.record(f"campaign {member.id}")
                self.call_node(member, RawNode.campaign)
            case "forget":
                self.call_node(member, RawNode.forget_leader)
            case _:
                self.report()

    def report(self) -> None:
        """Reports the outcome of a snapshot to its sender."""
        if self.reports:
            by, to, failed = self.reports.pop(0)
            if self.members[by].node is not None:
                self.call_node(self.members[by], lambda node: node.report_snapshot(to, failed=failed))

    def settle(self, rounds: int = 300) -> bool:
        """Stops all faults and checks that every member applies a new write. Returns False if that is impossible.

        It is impossible if no member can win an election, see `electable`. After membership changes it is not required
        without both PreVote and quorum checks: a member that does not know of its removal, or that was added with a
        higher term than its leader's, can then disrupt the others indefinitely.
        """
        base = self.members[1].config
        if self.changes and not (base.check_quorum or base.pre_vote):
            return False
        self.chaos = CALM
        self.blocked = set()
        target: int | None = None
        for _ in range(rounds):
            self.run_only_members()
            for member in self.members.values():
                member.disk.busy = False
            while self.reports:
                self.report()
            for member in self.running():
                self.record(f"tick {member.id}")
                self.call_node(member, RawNode.tick)
            self.drain()
            leaders = [member for member in self.running() if member.raft.role is Role.LEADER]
            if target is None:
                leaders = [member for member in leaders if member.raft.committed_in_term()]
                if leaders and not any(member.raft.lead_transferee for member in leaders):
                    before = max(self.committed)
                    self.propose(max(leaders, key=lambda member: member.raft.term))
                    self.drain()
                    if max(self.committed) > before:
                        target = max(self.committed)
            elif all(member.applied >= target for member in self.current_members()):
                return True
        assert target is None and not leaders, f"no progress within {rounds} rounds: target {target}"
        assert not self.electable(), f"no leader within {rounds} rounds, but these could: {self.electable()}"
        return False

    def current_members(self) -> list[Member]:
        """The members that must catch up."""
        newest = self.states[max(self.states)]
        return [self.members[id_] for id_ in sorted({*newest.voters, *newest.voters_outgoing, *newest.learners})]

    def electable(self) -> list[int]:
        """The members that could win an election: a quorum of their configuration has no newer log.

        There may be none. A member that knows it was removed or made a learner does not campaign; if its log is the
        longest, and a member that does not know yet needs its vote, neither makes progress. So a leader should transfer
        leadership before its own removal, and a removed member should keep running until the others know.
        """
        electable: list[int] = []
        for member in self.running():
            raft = member.raft
            conf = raft.tracker.configuration
            last = raft.raft_log.last_term_and_index()
            if raft.is_promotable() and all(
                sum(self.votes_for(voter, last) for voter in voters) > len(voters) // 2
                for voters in (conf.incoming, conf.outgoing)
                if voters
            ):
                electable.append(member.id)
        return electable

    def votes_for(self, voter: int, last: tuple[int, int]) -> bool:
        """Whether this member would vote for one whose log ends so."""
        member = self.members[voter]
        return member.node is not None and last >= member.raft.raft_log.last_term_and_index()

    def run_only_members(self) -> None:
        """Starts the members of the group and any member that one of them believes to be in it. Stops the others."""
        member_ids: set[int] = set()
        state = self.states[max(self.states)]
        found = {*state.voters, *state.voters_outgoing, *state.learners}
        while found - member_ids:
            member_ids |= found
            for id_ in sorted(member_ids):
                member = self.members[id_]
                if member.node is None:
                    self.start(member)
                found |= member.raft.tracker.progress.keys()
        for member in self.running():
            if member.id not in member_ids:
                self.crash(member)

    def drain(self) -> None:
        """Runs until no member has work left."""
        busy = True
        while busy:
            busy = False
            for member in self.running():
                assert member.node is not None
                while member.local or member.append_work or member.apply_work or member.node.has_ready():
                    busy = True
                    if member.node.has_ready():
                        self.handle_ready(member)
                    while member.append_work:
                        self.append_thread(member)
                    while member.apply_work:
                        self.apply_thread(member)
                    while member.local:
                        self.deliver_local(member)
            while self.network:
                busy = True
                self.deliver()
