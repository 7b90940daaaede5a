"""The output, exit codes and deletions of `kvorumctl replica` for one keyspace and for all, on simulated clusters."""

import asyncio
import re
import sys
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from kvorum.base.cli.main import run
from kvorum.ctl import context
from kvorum.ctl.commands import ROOT
from kvorum.pb.operator_pb2 import ChangeRequest, Changes, Progress, ReplicateRequest
from kvorum.tools.replication import lost_writes, move, seed
from kvorum.tools.replication.importing import Importer
from kvorum.tools.replication.move import Move
from kvorum.tools.source.interfaces import Diverged
from tests.kvorum.tools.replication.standby_world import Operator, StandbyWorld, address_of
from tests.kvorum.tools.replication.world import simulated_runner

STOP_AFTER_S = 10
MODES = {"one": "--keyspace=a --source-keyspace=a", "all": "--all-keyspaces"}

SNAPSHOT = ["Saving a snapshot of N MB", "Importing the snapshot"]
STANDBY_START = [
    "Following 1 named keyspaces of cluster 1",
    "The default keyspace is not replicated, because the target's is active. "
    "To include it, seed the target with `kvorumctl cluster init --from=SNAPSHOT --replica`",
]
STANDBY_DELETED = "a: Deleted the replica N, whose source was deleted, moved or replaced"
KEPT = "The replica is kept: delete it, or pass --reseed to replace it"
SEED_AGAIN = "Check --source, or seed the replica again from a new snapshot."
MAY_HOLD_LOST_WRITES = (
    "the replica N is kept, because it may hold writes that the source has lost. "
    "To delete it, run `kvorumctl keyspace delete a --id=N` at the target"
)

both_modes = pytest.mark.parametrize("mode", MODES)


def force_promotion(world):
    world.change("a", "RETIRE")
    world.change("a", "FORCE", epoch=10**12, bump_revision=1000)


class Site:
    """A source with the keyspace "a", a target, and commands that get a signal after STOP_AFTER_S."""

    def __init__(self, clusters, runner, monkeypatch, capsys):
        self._runner = runner
        self._capsys = capsys
        self.world = self.do(lambda: StandbyWorld(clusters, "a"))
        self.deletions = []
        """The ID of each copy whose deletion was requested, with the IDs of the other copies hashed before that."""
        self._hashed = set()
        self._deliver = self.world.deliver
        self.world.deliver = self._record_and_deliver
        process = self.do(lambda: Operator(self.world))
        connections = {"source": process.source.connection, "target": process.target.connection}
        monkeypatch.setattr(context.OperatorContext, "_connect", lambda _, role, _settings: connections[role])
        monkeypatch.setattr(context, "time", SimpleNamespace(time_ns=lambda: process.host.now_ms() * 10**6))
        monkeypatch.setattr(context, "ignore_hangup", lambda: None)
        monkeypatch.setattr(context, "on_first_signal", self._signal_later)
        monkeypatch.setattr(asyncio, "run", runner.run)
        monkeypatch.setattr(sys, "stdin", SimpleNamespace(isatty=lambda: True))

    def do(self, function, *arguments):
        """Calls a function that needs the simulated clock."""

        async def call():
            return function(*arguments)

        return self._runner.run(call())

    def do_during_command(self, function, *arguments):
        self._runner.get_loop().call_later(STOP_AFTER_S / 2, function, *arguments)

    @contextmanager
    def _signal_later(self, stop):
        timer = self._runner.get_loop().call_later(STOP_AFTER_S, stop)
        yield
        timer.cancel()

    def _record_and_deliver(self, scope, name, request):
        if name == "HashKV" and scope.cluster is self.world.target:
            self._hashed.add(scope.id)
        if name == "Change" and request.action == ChangeRequest.DELETE:
            self.deletions.append((request.id, self._hashed - {request.id}))
        return self._deliver(scope, name, request)

    def replica(self, command, mode):
        """Runs `kvorumctl replica`, and returns its exit code, output and log, with N for each varying number."""
        code = run(ROOT, f"replica {command} --source=source:2379 {MODES[mode]}".split())
        output, log = (re.sub(r"\b[0-9a-f]{6,}\b|\d+\.\d+", "N", text) for text in self._capsys.readouterr())
        return code, output, log.splitlines()

    def move(self, command):
        """Runs `command` with a `Move` of the keyspace, and returns the log."""
        process = self.do(lambda: Operator(self.world))
        self._runner.run(command(process._mover("a", process.host)))
        return process.log

    def compact_past_replica(self):
        for step in (self.world.put, self.world.put, self.world.compact):
            self.do(step, "a")

    def force_promotion(self):
        self.do(force_promotion, self.world)

    @property
    def ids(self):
        return [entry.id for entry in self.world.target.entries()]

    def assert_replaced(self, old_id):
        """Asserts that one replica was deleted, and only after its successor had been hashed."""
        (new_id,) = self.ids
        assert self.deletions == [(old_id, {new_id})]

    def assert_kept(self, replica_id):
        assert self.ids == [replica_id] and not self.deletions


@pytest.fixture
def site(clusters, monkeypatch, capsys):
    with simulated_runner() as runner:
        yield Site(clusters, runner, monkeypatch, capsys)


@pytest.fixture
def followed(site, mode):
    """The ID of a current replica whose follower has stopped."""
    assert site.replica("follow", mode)[0] == 0
    (replica_id,) = site.ids
    return replica_id


def followed_one(revision):
    return [f"Following cluster 1 from revision {revision}", f"Verified revision {revision}: HashKV N", "Stopped"]


def reseeded_all(revision):
    seeding = [f"a: {line}" for line in (*SNAPSHOT, f"Verified revision {revision}: HashKV N")]
    return [*STANDBY_START, *seeding, STANDBY_DELETED, "Stopped"]


def compacted(revision):
    return f"the source has compacted its history up to revision {revision}, past the replica"


@pytest.mark.slow
@both_modes
def test_follow_seeds_once_and_resumes_after_a_signal(site, mode):
    standby = [*STANDBY_START, "a: Verified revision 2: HashKV N", "Stopped"]
    assert site.replica("follow", mode) == (0, "", {"one": SNAPSHOT + followed_one(2), "all": standby}[mode])
    (replica_id,) = site.ids
    assert site.replica("follow", mode) == (0, "", {"one": followed_one(2), "all": standby}[mode])
    site.assert_kept(replica_id)


@pytest.mark.slow
@both_modes
def test_reseed_replaces_a_healthy_replica_only_for_one_keyspace(site, mode, followed):
    assert site.replica("follow --reseed", mode)[0] == 0
    {"one": site.assert_replaced, "all": site.assert_kept}[mode](followed)


@pytest.mark.slow
@both_modes
def test_replica_behind_a_compaction_is_replaced_after_its_successor_was_hashed(site, mode, followed):
    site.compact_past_replica()
    log = {"one": [f"Seeding again: {compacted(4)}", *SNAPSHOT, *followed_one(4)], "all": reseeded_all(4)}
    assert site.replica("follow", mode) == (0, "", log[mode])
    site.assert_replaced(followed)


@pytest.mark.slow
@both_modes
def test_diverged_replica_is_kept_until_reseed(site, mode, followed):
    (entry,) = site.world.target.entries()
    progress = Progress()
    progress.CopyFrom(entry.progress)
    progress.error = "HashKV differs"
    request = ReplicateRequest(id=entry.id, version=entry.version, data=Changes(progress=progress).SerializeToString())
    site.do(site.world.target.call, address_of(entry), request)
    expected = {
        "one": (6, "", ["Error: HashKV differs", SEED_AGAIN]),
        "all": (0, "", [*STANDBY_START, f"a: Not followed: HashKV differs. {KEPT}", "Stopped"]),
    }
    assert site.replica("follow", mode) == expected[mode]
    site.assert_kept(followed)
    assert site.replica("follow --reseed", mode)[0] == 0
    site.assert_replaced(followed)


@pytest.mark.slow
@both_modes
def test_replica_is_kept_until_reseed_after_a_forced_promotion_of_the_source(site, mode, followed):
    site.force_promotion()
    expected = {
        "one": (6, "", [f"Warning: {MAY_HOLD_LOST_WRITES}", f"Error: {compacted(1002)}", SEED_AGAIN]),
        "all": (0, "", [*STANDBY_START, f"a: Not followed: {compacted(1002)}. {KEPT}", "Stopped"]),
    }
    assert site.replica("follow", mode) == expected[mode]
    site.assert_kept(followed)
    assert site.replica("follow --reseed", mode)[0] == 0
    site.assert_replaced(followed)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["one"])
@pytest.mark.parametrize("was_forced", [False, True])
def test_follow_deletes_a_spare_replica_only_if_it_has_the_same_history(site, mode, followed, was_forced, monkeypatch):
    if was_forced:
        site.force_promotion()
    site.do(site.world.put, "a")
    with monkeypatch.context() as patch:  # The operator stops this run before it deletes the old replica.
        patch.setattr(seed, "wait_until_verified", lambda _: asyncio.Future())
        assert site.replica("follow --reseed", mode)[0] == 0
    assert len(site.ids) == 2
    code, _, log = site.replica("follow", mode)
    assert (code, followed in site.ids, f"Warning: {MAY_HOLD_LOST_WRITES}" in log) == (0, was_forced, was_forced)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["one"])
def test_follow_of_a_source_that_hides_restores_keeps_one_old_replica(site, mode, followed, monkeypatch):
    for module in (seed, lost_writes):
        monkeypatch.setattr(module, "records_restores", lambda _: False)
    for expected_code in (0, 6):
        site.compact_past_replica()
        code, _, log = site.replica("follow", mode)
        assert code == expected_code and f"Warning: {MAY_HOLD_LOST_WRITES}" in log
        assert len(site.ids) == 2 and followed in site.ids


@pytest.mark.slow
@both_modes
def test_move_replaces_a_replica_behind_a_compaction(site, mode, followed):
    site.compact_past_replica()
    site.move(lambda mover: mover.run(keep_source=False))
    assert followed not in site.ids
    site.world.assert_served_by(site.world.target)


@both_modes
def test_move_and_its_abort_keep_a_replica_after_a_forced_promotion_of_the_source(site, mode, followed):
    site.force_promotion()
    with pytest.raises(Diverged, match=f"past the replica; the replica {followed:x} is kept"):
        site.move(lambda mover: mover.run(keep_source=False))
    (warning,) = site.move(Move.abort)
    assert f"keyspace delete a --id={followed:x}" in warning
    site.assert_kept(followed)


@pytest.mark.parametrize("mode", ["one"])
def test_move_keeps_a_replica_whose_source_is_forced_as_the_move_starts(site, mode, followed, monkeypatch):
    async def force(*_arguments):
        force_promotion(site.world)

    monkeypatch.setattr(move, "remove_quota", force)
    with pytest.raises(Diverged, match="is kept"):
        site.move(lambda mover: mover.run(keep_source=False))
    site.assert_kept(followed)


@pytest.mark.parametrize("mode", ["default"])
def test_follow_keeps_a_new_replica_whose_unlinked_source_was_restored_during_the_import(site, mode, monkeypatch):
    load = Importer.load
    source = site.world.source.machine.default.replica

    async def load_and_restore(*arguments, **options):
        replica = await load(*arguments, **options)
        source.entry.Clear()  # The backup predates the link.
        return replica

    monkeypatch.setitem(MODES, mode, "--keyspace=a")
    monkeypatch.setattr(Importer, "load", load_and_restore)
    code, _, log = site.replica("follow", mode)
    assert code == 6 and any("the source has another lineage" in line for line in log)
    assert len(site.ids) == 1 and not site.deletions


@pytest.fixture
def forced_during_import(site, monkeypatch):
    """The source is promoted by force as the first import ends. The list gets the ID of that import's replica."""
    load = Importer.load
    imported = []

    async def load_and_force(*arguments, **options):
        replica = await load(*arguments, **options)
        if not imported:
            imported.append(replica.entry.id)
            force_promotion(site.world)
        return replica

    site.compact_past_replica()  # Otherwise a standby would copy the history instead of a snapshot.
    monkeypatch.setattr(Importer, "load", load_and_force)
    return imported


@both_modes
def test_follow_keeps_a_new_replica_whose_source_was_forced_during_the_import(site, mode, forced_during_import):
    for _ in range(2):
        code, _, log = site.replica("follow", mode)
        assert code == {"one": 6, "all": 0}[mode] and any("is kept" in line for line in log)
        site.assert_kept(*forced_during_import)


def test_failed_move_keeps_its_replica_if_the_source_was_forced_during_the_import(site, forced_during_import):
    with pytest.raises(Diverged):
        site.move(lambda mover: mover.run(keep_source=False))
    site.assert_kept(*forced_during_import)


@pytest.mark.slow
@both_modes
def test_deletion_at_the_source_deletes_the_replica_only_for_all_keyspaces(site, mode, followed):
    site.do_during_command(site.world.change, "a", "DELETE")
    code, _, log = site.replica("follow", mode)
    if mode == "one":
        assert code and "no keyspace has this ID" in log[-1]
        site.assert_kept(followed)
    else:
        assert (code, log[-2:], site.ids) == (0, [STANDBY_DELETED, "Stopped"], [])


@both_modes
def test_follow_of_an_unreachable_source_fails_at_the_start(site, mode, followed):
    site.world.down.add(site.world.source)
    assert site.replica("follow --reseed", mode) == (1, "", ["Error: connection refused"])
    site.assert_kept(followed)


@both_modes
def test_abort_without_a_cutover_reports_that(site, mode, followed):
    nothing = (0, "No cutover is in progress\n", [])
    assert site.replica("abort", mode) == nothing
    forced = {"one": (1, "", ["Error: the source is not frozen by a cutover"]), "all": nothing}
    assert site.replica("abort --force --yes", mode) == forced[mode]


@both_modes
def test_cutover_prints_the_pause_and_a_later_follow_exits(site, mode, followed):
    output = {
        "one": "The replica is active at revision 2, epoch 2; writes paused for N s\n",
        "all": "(default): left behind at revision 1, epoch 0\n"
        "a: promoted at revision 2, epoch 2; writes paused for N s\n"
        "Keyspaces: 1 left behind, 1 promoted; the longest pause was N s\n",
    }
    assert site.replica("cutover", mode)[:2] == (0, output[mode])
    code, _, log = site.replica("follow", mode)
    ending = {"one": (6, 'Error: the source is in the state "retired"'), "all": (0, "All replicas were promoted")}
    assert (code, log[-1]) == ending[mode]
    site.assert_kept(followed)
