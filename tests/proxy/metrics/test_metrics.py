"""The proxy's metrics: sums over workers, and the metrics page."""

import gc
from typing import NoReturn

import pytest
from prometheus_client import ProcessCollector

from kvorum.base.telemetry.series import MetricValues, add_metric_values, sum_metrics
from kvorum.base.wire.routes import StreamRoute, UnaryRoute
from kvorum.errors import Code
from kvorum.proxy.http.exporter import render
from kvorum.proxy.metrics.definitions import SERIES
from kvorum.server.grpc_metrics import grpc_metrics


def test_worker_metrics_are_summed_by_label() -> None:
    assert add_metric_values(1, 2) == 3
    first = [[["a", "x"], 1], [["b", "x"], 2]]
    other = [[["b", "x"], 3], [["c", "x"], 4]]
    assert add_metric_values(first, other) == [[["a", "x"], 1], [["b", "x"], 5], [["c", "x"], 4]]
    assert sum_metrics([{"p": 1, "q": 2}, {"p": 3}]) == {"p": 4, "q": 2}


def test_grpc_route_counters_become_grpc_server_metrics() -> None:
    put = UnaryRoute("/etcdserverpb.KV/Put", lambda call, head, message: None)
    put.started, put.received, put.ok = 5, 4, 3
    put.failed = {Code.CANCELLED: 1, 99: 1}
    watch = StreamRoute("/etcdserverpb.Watch/Watch", None)  # type: ignore[arg-type]  # never opened here
    watch.started, watch.sent = 1, 7
    values = grpc_metrics({"/etcdserverpb.KV/Put": put, "/etcdserverpb.Watch/Watch": watch}, "Code({})")
    labels = ["Put", "etcdserverpb.KV", "unary"]
    stream_labels = ["Watch", "etcdserverpb.Watch", "bidi_stream"]
    assert values["grpc_server_started_total"] == [[labels, 5], [stream_labels, 1]]
    assert values["grpc_server_handled_total"] == [
        [["OK", *labels], 3],
        [["Canceled", *labels], 1],
        [["Code(99)", *labels], 1],
    ]
    assert values["grpc_server_msg_sent_total"] == [[labels, 3], [stream_labels, 7]]


def test_page_has_etcd_grpc_proxy_metric_names_and_types() -> None:
    values: MetricValues = {name: 1 for name, series in SERIES.items() if not series.labels}
    lines = render(values).decode().splitlines()
    for name, kind in (
        ("etcd_grpc_proxy_cache_hits_total", "gauge"),
        ("etcd_grpc_proxy_cache_misses_total", "gauge"),
        ("etcd_grpc_proxy_cache_keys_total", "gauge"),
        ("etcd_grpc_proxy_events_coalescing_total", "counter"),
        ("etcd_grpc_proxy_watchers_coalescing_total", "gauge"),
    ):
        assert f"# TYPE {name} {kind}" in lines
        assert f"{name} 1" in lines


def test_process_collector_error_does_not_break_metrics_page(monkeypatch: pytest.MonkeyPatch) -> None:
    def unlimited(_collector: ProcessCollector) -> NoReturn:
        raise ValueError("could not convert string to float: 'unlimited'")

    monkeypatch.setattr(ProcessCollector, "collect", unlimited)
    page = render({"kvorum_grpc_proxy_workers": 1})
    assert b"# TYPE kvorum_grpc_proxy_workers gauge\n" in page
    assert b"process_" not in page


def test_rendering_metrics_creates_no_cyclic_garbage() -> None:
    values: MetricValues = {"grpc_server_started_total": [[["unary", "s", "m"], 1]]}
    render(values)
    gc.collect()
    gc.disable()
    try:
        for _ in range(3):
            render(values)
        assert gc.collect() == 0
    finally:
        gc.enable()
