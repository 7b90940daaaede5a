"""Random sequences of writes, snapshots and recoveries issue no revision twice, with default flags."""

import shutil
from contextlib import ExitStack, closing
from random import Random

import pytest

from loadtest.harness.cluster import call_json
from loadtest.harness.launcher import Kind, Server
from tests.kvorum.ctl.in_process import ctl
from tests.kvorum.utl.commands import restore, save
from tests.node.join.machines import machines
from tests.node.join.restoring import INIT, launch
from tests.quorum_loss import force_new_cluster
from tests.revision_bumps import set_v2_key
from tests.seeds import rounds, seed
from tests.servers import COMMON_FLAGS

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.rounds]

FLAGS = {**COMMON_FLAGS, "enable-v2": "true"}
RECOVERIES_PER_KIND = 2


class History:
    """One cluster with the keyspace `shop`, through a series of recoveries. It checks each revision that it gets."""

    def __init__(self, stack, directory, random):
        self._stack, self._directory, self._random = stack, directory, random
        self._paths = (directory / str(number) for number in range(1000))
        self.member = self._new_member()
        self.member.start()
        self._run("keyspace create shop")
        self.issued = {"default": 0, "shop": 0, "v2": 0}
        self.snapshots, self.data_dirs = [], []

    def _new_member(self):
        directory = next(self._paths)
        directory.mkdir()
        return self._stack.enter_context(closing(Server(Kind.KVORUM, directory, FLAGS)))

    def _run(self, line):
        result = ctl(self.member, line)
        assert result.status == 0, result.errors

    def _check(self, name, number):
        assert number > self.issued[name], f"{name} has issued {number} before"
        self.issued[name] = number

    def write(self):
        for _ in range(self._random.randint(1, 3)):
            for name, keyspace in (("default", None), ("shop", "shop")):
                with self.member.client(keyspace=keyspace) as db:
                    self._check(name, db.put("key", "1").revision)
            self._check("v2", set_v2_key(self.member))

    def back_up(self):
        self.snapshots.append(save(self.member.address, next(self._paths)))
        self.member.stop()
        self.data_dirs.append(shutil.copytree(self.member.data_dir, next(self._paths)))
        self.member.start()

    def _restore(self, source, *flags):
        self.member.kill()
        self.member = self._new_member()
        result = restore(Kind.KVORUM, source, self.member, *flags)
        assert result.returncode == 0, result.stderr
        self.member.start()

    def _activate(self):
        self._run("replica promote --restored --force --yes")

    def restore_snapshot(self):
        self._restore(self._random.choice(self.snapshots))
        self._activate()

    def salvage(self):
        self._restore(self._random.choice(self.data_dirs))
        self._activate()

    def init_from(self):
        self.member.kill()
        cluster = self._stack.enter_context(machines(next(self._paths), 1, FLAGS, secure=False))
        launch(cluster)
        (self.member,) = cluster.members
        self._run(f"{INIT} --from={self._random.choice(self.snapshots)} --yes")

    def force_new_cluster(self):
        """Recovers from a survivor that has lost its quorum, and lacks the writes that another copy has served."""
        self.restore_snapshot()
        self.member.stop()
        survivor = shutil.copytree(self.member.data_dir, next(self._paths))
        self.member.start()
        self.write()
        self.member.kill()
        shutil.rmtree(self.member.data_dir)
        shutil.copytree(survivor, self.member.data_dir)
        self.member.start()
        call_json(self.member.address, "/v3/cluster/member/add", {"peerURLs": ["http://127.0.0.1:1"]})
        self.member.kill()
        force_new_cluster(self.member)
        self._activate()

    def fail_over(self):
        """A standby has neither v2 keys nor, without a replicator, named keyspaces."""
        snapshot = self._random.choice(self.snapshots)
        self._restore(snapshot, "--replica")
        self._run("replica promote --force --yes")
        with self.member.client() as db:
            self._check("default", db.put("key", "1").revision)
        self.restore_snapshot()

    def import_keyspace(self):
        self._run("keyspace delete shop --yes")
        self._run(f"keyspace import shop {self._random.choice(self.snapshots)} --from-keyspace=shop")

    def restore_keyspace(self):
        self._run(f"keyspace restore shop {self._random.choice(self.snapshots)} --from-keyspace=shop --yes")

    def restore_recreated_keyspace(self):
        self._run("keyspace delete shop --yes")
        self._run("keyspace create shop")
        self.restore_keyspace()


RECOVERIES = (
    *(History.restore_snapshot, History.salvage, History.init_from, History.force_new_cluster, History.fail_over),
    *(History.import_keyspace, History.restore_keyspace, History.restore_recreated_keyspace),
)


@pytest.mark.rotating
@pytest.mark.parametrize("case", range(rounds(8)))
def test_no_sequence_of_recoveries_issues_a_revision_twice(tmp_path, case):
    random = Random(f"{seed()}/{case}")
    with ExitStack() as stack:
        history = History(stack, tmp_path, random)
        history.write()
        history.back_up()
        for recover in random.sample(RECOVERIES * RECOVERIES_PER_KIND, len(RECOVERIES) * RECOVERIES_PER_KIND):
            history.write()
            recover(history)
            history.write()
            if random.random() < 0.4:
                history.back_up()
