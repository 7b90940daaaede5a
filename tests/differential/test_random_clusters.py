"""Random sequences of calls over all members of two clusters of three, one of kvorum and one of the reference.

`KVORUM_DIFFERENTIAL_CLUSTER_EXAMPLES=N` sets how many are run: see `test_random.py`.
"""

import contextlib
from collections.abc import Iterator, Sequence

import pytest
from hypothesis import given, note

from tests.differential.pair import Pair, Pairs
from tests.differential.steps import Step, at_clusters
from tests.differential.test_random import many
from tests.seeds import rounds
from tests.servers import start_kvorum_cluster, start_reference_cluster

EXAMPLES = rounds(30, "KVORUM_DIFFERENTIAL_CLUSTER_EXAMPLES")


@contextlib.contextmanager
def three_of_kvorum() -> Iterator[Sequence[str]]:
    with start_kvorum_cluster() as cluster:
        yield cluster.addresses


@contextlib.contextmanager
def three_of_reference() -> Iterator[Sequence[str]]:
    with start_reference_cluster() as cluster:
        yield cluster.addresses


@pytest.fixture(scope="module")
def pairs_of_clusters() -> Iterator[Pairs[Pair]]:
    pairs = Pairs(three_of_kvorum, three_of_reference, Pair)
    yield pairs
    pairs.close()


@many(EXAMPLES)
@given(sequence=at_clusters())
def test_every_member_of_a_cluster_answers_as_the_reference_s(
    pairs_of_clusters: Pairs[Pair], sequence: list[Step]
) -> None:
    with pairs_of_clusters.example() as pair:
        pair.run(sequence)
        note(f"subject at revision {pair.now}")
