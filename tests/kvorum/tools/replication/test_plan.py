"""The standby's rules for keeping, replacing and deleting a replica, as tables."""

import pytest

from kvorum.pb.operator_pb2 import Attempt, CatalogEntry, Description, Progress
from kvorum.tools.replication.standby import plan
from kvorum.tools.replication.standby.plan import (
    LOST,
    ClassifiedReplica,
    Plan,
    ReplicaClass,
    SourceCluster,
    classify_replica,
    plan_actions,
    plan_keyspace,
)
from kvorum.tools.source.batches import SourceCompacted

SOURCE = SourceCluster(cluster_id=1, fingerprint=7, applied_index=100)
FOLLOWED_ID, REPLICA_ID, LINEAGE, EPOCH = 5, 9, 3, 2
COMPACTED, MISMATCH = str(SourceCompacted(50)), "HashKV differs"
HINT = "The replica is kept: delete it, or pass --reseed to replace it"


def source_copy(**changes):
    fields = {"id": FOLLOWED_ID, "lineage": LINEAGE, "epoch": EPOCH, "state": CatalogEntry.ACTIVE}
    return Description(entry=CatalogEntry(**fields | changes))


def retired_for(target_id):
    attempt = Attempt(phase=Attempt.PROMOTED, source_id=FOLLOWED_ID, target_id=target_id)
    return source_copy(state=CatalogEntry.RETIRED, attempt=attempt)


def returned(promotions):
    return source_copy(id=6, epoch=EPOCH + promotions)


def replica(copy_id=REPLICA_ID, state=CatalogEntry.REPLICA, epoch=EPOCH, revision=10, attempt=None, **progress):
    fields = {"source_cluster_id": 1, "source_id": FOLLOWED_ID, "source_fingerprint": 7, "source_index": 100}
    entry = CatalogEntry(id=copy_id, lineage=LINEAGE, epoch=epoch, state=state, attempt=attempt)
    entry.progress.CopyFrom(Progress(**fields | progress))
    return Description(entry=entry, header={"revision": revision})


ORIGIN = source_copy()
NEWER = source_copy(id=6, epoch=EPOCH + 1)
NAMESAKE = source_copy(id=6, lineage=LINEAGE + 1)
RESTORED = {"source_fingerprint": 8}
FOREIGN = {"source_cluster_id": 2}
MOVED_AWAY = replica(error=COMPACTED, source_moved=True)

# The replica, the source's copies of the name, the class, and the class with --reseed if that differs.
CLASSES = {
    "source deleted": (replica(), [], "SOURCE_DELETED", None),
    "source deleted after a compaction": (replica(error=COMPACTED), [], "SOURCE_DELETED", None),
    "source deleted during an import": (replica(state=CatalogEntry.IMPORTING), [], "SOURCE_DELETED", None),
    "name reused": (replica(), [NAMESAKE], "SOURCE_DELETED", None),
    "keyspace restored": (replica(), [NEWER], "SOURCE_REPLACED", None),
    "import": (replica(state=CatalogEntry.IMPORTING), [ORIGIN], "IMPORTING", None),
    "cluster restored without it": (replica(**RESTORED), [], "SOURCE_LOST", None),
    "disk rolled back": (replica(source_index=101), [], "SOURCE_LOST", None),
    "moved to a third cluster": (replica(), [retired_for(77)], "SOURCE_MOVED", None),
    "move already recorded": (replica(source_moved=True), [retired_for(77)], "IDLE", None),
    "moved to this replica": (replica(), [retired_for(REPLICA_ID)], "IDLE", None),
    "diverged, then source deleted": (replica(error=MISMATCH), [], "FAILED_WITHOUT_ORIGIN", None),
    "another cluster's, name not served": (replica(**FOREIGN), [], "IDLE", None),
    "followed copy unknown": (replica(source_id=0), [], "IDLE", None),
    "healthy": (replica(), [ORIGIN], "USABLE", None),
    "origin frozen": (replica(), [source_copy(state=CatalogEntry.FROZEN)], "USABLE", None),
    "compacted": (replica(error=COMPACTED), [ORIGIN], "OUTDATED", "RESEED_REQUESTED"),
    "compacted, never followed": (replica(error=COMPACTED, epoch=0), [ORIGIN], "OUTDATED", "RESEED_REQUESTED"),
    "compacted by a forced promotion": (replica(error=COMPACTED, epoch=1), [ORIGIN], "DIVERGED", "RESEED_REQUESTED"),
    "moved away and back": (MOVED_AWAY, [retired_for(77), returned(2)], "OUTDATED", "RESEED_REQUESTED"),
    "restored while away": (MOVED_AWAY, [retired_for(77), returned(3)], "DIVERGED", "RESEED_REQUESTED"),
    "moved back, retired copy deleted": (MOVED_AWAY, [returned(2)], "SOURCE_REPLACED", None),
    "forced while away, retired copy deleted": (MOVED_AWAY, [returned(4)], "DIVERGED", "RESEED_REQUESTED"),
    "compacted by another cluster": (replica(error=COMPACTED, **FOREIGN), [ORIGIN], "DIVERGED", "RESEED_REQUESTED"),
    "hash mismatch": (replica(error=MISMATCH), [ORIGIN], "DIVERGED", "RESEED_REQUESTED"),
    "cluster restored, name reused": (replica(**RESTORED), [NAMESAKE], "DIVERGED", "RESEED_REQUESTED"),
    "another cluster's namesake": (replica(**FOREIGN), [NAMESAKE], "UNRELATED", None),
}


@pytest.mark.parametrize(("copy", "at_source", "expected", "with_reseed"), CLASSES.values(), ids=CLASSES)
def test_replica_is_classified_by_its_progress_and_the_source_catalog(copy, at_source, expected, with_reseed):
    def classify(may_reseed):
        return classify_replica(copy.entry, copy.entry.progress.error, SOURCE, at_source, may_reseed=may_reseed).name

    assert (classify(False), classify(True)) == (expected, with_reseed or expected)


COPY = replica()
SUPERSEDED = Plan(ORIGIN, superseded=[COPY.entry])
MOVED = [(COPY, Progress(source_moved=True))]

# The class, the replica's error, the origin, and the plan.
ACTIONS = [
    ("SOURCE_DELETED", "", None, Plan(deleted=[COPY.entry])),
    ("SOURCE_DELETED", "", NAMESAKE, Plan(NAMESAKE, deleted=[COPY.entry])),
    ("SOURCE_REPLACED", "", ORIGIN, SUPERSEDED),
    ("IMPORTING", "", ORIGIN, Plan(ORIGIN)),
    ("SOURCE_LOST", "", None, Plan(notes=[(COPY, Progress(error=LOST))])),
    ("SOURCE_MOVED", "", None, Plan(notes=MOVED)),
    ("SOURCE_MOVED", MISMATCH, None, Plan(notes=MOVED, problem=f"{MISMATCH}. The replica is kept")),
    ("FAILED_WITHOUT_ORIGIN", MISMATCH, None, Plan(problem=f"{MISMATCH}. The replica is kept")),
    ("IDLE", "", None, Plan()),
    ("USABLE", "", ORIGIN, Plan(ORIGIN, COPY)),
    ("RESEED_REQUESTED", MISMATCH, ORIGIN, SUPERSEDED),
    ("OUTDATED", COMPACTED, ORIGIN, SUPERSEDED),
    ("DIVERGED", MISMATCH, ORIGIN, Plan(notes=[(COPY, Progress(error=MISMATCH))], problem=f"{MISMATCH}. {HINT}")),
    ("DIVERGED", "", ORIGIN, Plan(notes=[(COPY, Progress(error=LOST))], problem=f"{LOST}. {HINT}")),
    ("UNRELATED", "", ORIGIN, Plan(problem="the target has an unrelated replica of this name")),
]


def comparable(actions):
    return actions._replace(**{name: list(getattr(actions, name)) for name in ("deleted", "superseded", "notes")})


@pytest.mark.parametrize(("kind", "error", "origin", "expected"), ACTIONS, ids=[row[0] for row in ACTIONS])
def test_replica_class_determines_the_action(kind, error, origin, expected):
    actions = plan_actions(SOURCE, origin, [ClassifiedReplica(COPY, ReplicaClass[kind], error)])
    assert comparable(actions) == comparable(expected)


def test_both_tables_cover_every_class():
    classified = {kind for _, _, *kinds in CLASSES.values() for kind in kinds if kind}
    assert classified == {row[0] for row in ACTIONS} == set(ReplicaClass.__members__)


def test_most_advanced_replica_follows_and_supersedes_only_duplicates_of_its_origin():
    behind, ahead = replica(1), replica(2, revision=11)
    foreign, diverged = replica(3, source_id=44, **FOREIGN), replica(4, revision=12, error=MISMATCH)
    actions = plan_keyspace(SOURCE, [ORIGIN], [behind, ahead, foreign, diverged], {}, ())
    assert comparable(actions) == comparable(Plan(ORIGIN, ahead, superseded=[behind.entry]))


@pytest.mark.parametrize(
    "other",
    [
        replica(1, state=CatalogEntry.ACTIVE),
        replica(1, attempt=Attempt(phase=Attempt.OPEN)),
        replica(1, attempt=Attempt(phase=Attempt.SEALED)),
    ],
    ids=["active", "open", "sealed"],
)
def test_nothing_is_deleted_while_the_target_serves_the_name_or_cuts_over(other):
    assert plan_keyspace(SOURCE, [], [COPY, other], {}, ()) == Plan()


@pytest.mark.parametrize(
    ("kind", "copy", "symptom"),
    [
        (ReplicaClass.SOURCE_DELETED, replica(**RESTORED), "may have lost the keyspace"),
        (ReplicaClass.OUTDATED, replica(**FOREIGN), "another source's replica"),
    ],
)
def test_misclassified_replica_fails_an_assertion_instead_of_being_deleted(monkeypatch, kind, copy, symptom):
    monkeypatch.setattr(plan, "classify_replica", lambda *_arguments, **_options: kind)
    with pytest.raises(AssertionError, match=symptom):
        plan_keyspace(SOURCE, [NAMESAKE], [copy], {}, ())
