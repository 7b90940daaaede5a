"""The metrics reference, from the series tables of the member, the proxy and the gateway."""

from collections.abc import Iterator
from typing import Final

from kvorum.base.telemetry.series import Series
from kvorum.gateway.metrics import SERIES as GATEWAY_SERIES
from kvorum.node.links.stats import SERIES as MEMBER_SERIES
from kvorum.proxy.metrics.definitions import SERIES as PROXY_SERIES
from ops.reference.markdown import code, prose, table

_HEADER: Final = ("metric", "type", "description")


def blocks() -> Iterator[str]:
    yield "# Metrics reference"
    yield "See [monitoring](../operations/monitoring.md) for the key metrics, alerts and the dashboard."
    yield "## Member"
    yield "Served at `/metrics`, together with `python_info`. As in etcd, some gauges end in `_total`."
    yield table(_HEADER, map(_row, MEMBER_SERIES.values()))
    yield "## gRPC proxy"
    yield (
        "Served at `/proxy/metrics` and summed over the workers. The endpoint also has `python_info` and the standard "
        "`process_*` metrics of the responding worker."
    )
    yield table(_HEADER, map(_row, sorted(PROXY_SERIES.values())))
    yield "## TCP gateway"
    yield "Served at `/metrics` on `--metrics-addr`, together with `python_info` and the `process_*` metrics."
    yield table(_HEADER, map(_row, GATEWAY_SERIES.values()))


def _row(series: Series) -> tuple[str, str, str]:
    names = ", ".join(map(code, series.labels))
    return (
        code(series.name),
        series.type,
        prose(series.help).removesuffix(".") + (f". Labels: {names}." if names else "."),
    )
