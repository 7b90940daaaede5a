"""The metrics reference, from the series tables of the member and the proxy."""

from collections.abc import Iterable, Iterator
from typing import Final

from kvorum.node.links.stats import SERIES as MEMBER_SERIES
from kvorum.proxy.metrics import SERIES as PROXY_SERIES
from ops.reference.markdown import code, prose, table

_HEADER: Final = ("metric", "type", "description")


def blocks() -> Iterator[str]:
    """The page's Markdown blocks."""
    yield "# Metrics reference"
    yield "See [monitoring](../operations/monitoring.md) for the key metrics, alerts and the dashboard."
    yield "## Member"
    yield "Served at `/metrics`, together with `python_info`. As in etcd, some gauges end in `_total`."
    yield table(
        _HEADER, (_row(name, series.type, series.help, series.labels) for name, series in MEMBER_SERIES.items())
    )
    yield "## gRPC proxy"
    yield (
        "Served at `/proxy/metrics` and summed over the workers. The endpoint also has `python_info` and the standard "
        "`process_*` metrics of the responding worker. The TCP gateway has no metrics."
    )
    rows = [
        _row(name, "counter" if series.is_counter else "gauge", series.help, series.labels)
        for name, series in sorted(PROXY_SERIES.items())
    ]
    yield table(_HEADER, rows)


def _row(name: str, kind: str, description: str, labels: Iterable[str]) -> tuple[str, str, str]:
    names = ", ".join(map(code, labels))
    return code(name), kind, prose(description).removesuffix(".") + (f". Labels: {names}." if names else ".")
