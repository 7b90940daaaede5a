"""Random call sequences spread over the members of two three-member clusters, one of kvorum and one of etcd.

`--scale` multiplies the number of sequences: see `test_random.py`.
"""

import contextlib
from collections.abc import Iterator, Sequence

import pytest
from hypothesis import given, note

from tests.differential.pair import Pair, PairProvider
from tests.differential.steps import Step, cluster_sequences, example_settings
from tests.seeds import rounds
from tests.servers import start_etcd_cluster, start_kvorum_cluster

pytestmark = [pytest.mark.live, pytest.mark.rounds]

EXAMPLES = rounds(30)


@contextlib.contextmanager
def kvorum_cluster() -> Iterator[Sequence[str]]:
    with start_kvorum_cluster() as cluster:
        yield cluster.addresses


@contextlib.contextmanager
def etcd_cluster() -> Iterator[Sequence[str]]:
    with start_etcd_cluster() as cluster:
        yield cluster.addresses


@pytest.fixture(scope="module")
def cluster_pairs() -> Iterator[PairProvider[Pair]]:
    pairs = PairProvider(kvorum_cluster, etcd_cluster, Pair)
    yield pairs
    pairs.close()


@example_settings(EXAMPLES)
@given(sequence=cluster_sequences())
@pytest.mark.full
def test_random_requests_across_cluster_members_match_etcd_cluster(
    cluster_pairs: PairProvider[Pair], sequence: list[Step]
) -> None:
    with cluster_pairs.example() as pair:
        pair.run(sequence)
        note(f"subject at revision {pair.revision}")
