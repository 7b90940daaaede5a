"""The byte-stream benchmark of kvorum's and etcd's gateways."""

import pytest

from loadtest.harness.launcher import Kind
from loadtest.harness.proxies import running_gateway
from loadtest.suite.gateway_bench import measure_byte_stream, running_sink

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.mark.parametrize("kind", Kind)
def test_byte_stream_reports_throughput_and_gateway_cpu(kind: Kind) -> None:
    with running_sink() as sink, running_gateway(kind, [sink]) as gateway:
        measured = measure_byte_stream(gateway, 20_000_000, 2)
    assert set(measured) == {"throughput", "server CPU"}
    assert measured["throughput"] > 0
    assert measured["server CPU"] > 0


def test_undelivered_bytes_fail_the_benchmark_round() -> None:
    with running_sink() as sink:
        host, _, port = sink.rpartition(":")
    with (
        running_gateway(Kind.KVORUM, [f"{host}:{port}"]) as gateway,
        pytest.raises(SystemExit, match="byte_stream failed"),
    ):
        measure_byte_stream(gateway, 1_000_000, 1)
