"""`get --stream` prints the same as `get`, on servers that have RangeStream."""

import pytest

from kvorum import Client
from tests.kvorum.ctl.side_by_side import KVORUMCTL, run
from tests.servers import start_etcd, start_kvorum

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.mark.full
def test_get_stream_prints_the_same_as_plain_get():
    with start_kvorum() as server, Client(server.address) as client:
        for number in range(2500):
            client.put(f"k{number}", "x" * 2000)
        for line in ("get k --prefix", "get k --prefix -w json", "get k --prefix -w fields --limit=1500", "get none"):
            assert run(KVORUMCTL, server, f"{line} --stream") == run(KVORUMCTL, server, line), line


def test_get_stream_fails_on_server_without_range_stream():
    with start_etcd() as server:
        result = run(KVORUMCTL, server, "get a --stream")
    assert result.status == 1
    assert "RangeStream" in result.error
