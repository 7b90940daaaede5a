"""Random call sequences sent to kvorum and etcd in lockstep: one member each, also through a gateway and a proxy.

`--scale` multiplies the number of sequences (about 30 steps each). A failing sequence is shrunk and printed with the
line that replays it. It is also saved in .hypothesis and tried first in the next run.
"""

import contextlib
from collections.abc import Iterator, Sequence

import pytest
from hypothesis import given, note

from tests.differential.pair import Pair, PairProvider
from tests.differential.steps import Step, example_settings, sequences
from tests.seeds import rounds
from tests.servers import start_etcd, start_kvorum, start_proxy_and_gateway

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.rounds]

EXAMPLES = rounds(150)
PROXY_EXAMPLES = rounds(60)


@contextlib.contextmanager
def single_kvorum() -> Iterator[Sequence[str]]:
    with start_kvorum() as server:
        yield [server.address]


@contextlib.contextmanager
def proxied_kvorum() -> Iterator[Sequence[str]]:
    with start_kvorum() as server, start_proxy_and_gateway(server) as proxy:
        yield [proxy.address]


@contextlib.contextmanager
def single_etcd() -> Iterator[Sequence[str]]:
    with start_etcd() as server:
        yield [server.address]


@pytest.fixture(scope="module")
def pairs() -> Iterator[PairProvider[Pair]]:
    pairs = PairProvider(single_kvorum, single_etcd, Pair)
    yield pairs
    pairs.close()


@pytest.fixture(scope="module")
def proxied_pairs() -> Iterator[PairProvider[Pair]]:
    pairs = PairProvider(proxied_kvorum, single_etcd, Pair)
    yield pairs
    pairs.close()


@example_settings(EXAMPLES)
@given(sequence=sequences())
def test_random_requests_get_same_responses_and_events_as_from_etcd(
    pairs: PairProvider[Pair], sequence: list[Step]
) -> None:
    with pairs.example() as pair:
        pair.run(sequence)
        note(f"subject at revision {pair.revision}")


@pytest.mark.full
@example_settings(PROXY_EXAMPLES)
@given(sequence=sequences())
def test_random_requests_through_gateway_and_proxy_match_etcd(
    proxied_pairs: PairProvider[Pair], sequence: list[Step]
) -> None:
    with proxied_pairs.example() as pair:
        pair.run(sequence)
        note(f"subject at revision {pair.revision}")
