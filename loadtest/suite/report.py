"""The benchmark's results as a table, as JSON and as a plot."""

import json
import math
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from loadtest.suite.targets import Against, Result


def format_number(value: float) -> str:
    """Three significant digits or whole."""
    if math.isnan(value):
        return "-"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def percentile(samples: Sequence[float], percent: int) -> float:
    """Interpolates between the two nearest samples, of which there must be at least one."""
    if len(samples) == 1:
        return samples[0]
    return statistics.quantiles(samples, n=100, method="inclusive")[percent - 1]


def format_step(step: str, measured: Mapping[str, float]) -> str:
    """One line with the results that are not zero."""
    cells = [f"{name} {format_number(value)}" for name, value in measured.items() if value]
    return f"  {step:10}" + ("  ".join(cells) or "ok")


def format_bound(result: Result, value: float | None) -> str:
    """A target or goal as text, such as `>= 1.3x`."""
    if value is None:
        return "-"
    sign = ">=" if result.metric.higher else "<="
    return f"{sign} {format_number(value)}{'x' if result.metric.against is Against.RATIO else ''}"


def format_table(results: Sequence[Result]) -> str:
    rows = [("case", "figure", "unit", "kvorum", "reference", "ratio", "target", "goal", "met")]
    for result in results:
        metric = result.metric
        rows.append(
            (
                metric.case,
                metric.name,
                metric.unit,
                format_number(result.kvorum),
                format_number(result.etcd),
                "-" if math.isnan(result.ratio) else f"{result.ratio:.2f}x",
                format_bound(result, metric.target),
                format_bound(result, metric.goal),
                result.verdict,
            )
        )
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
    right_aligned = {3, 4, 5}
    lines = [
        "  ".join(
            cell.rjust(width) if column in right_aligned else cell.ljust(width)
            for column, (cell, width) in enumerate(zip(row, widths, strict=True))
        ).rstrip()
        for row in rows
    ]
    return "\n".join([lines[0], "-" * len(lines[0]), *lines[1:]])


def write_json(results: Sequence[Result], metadata: dict[str, object], path: Path) -> None:
    metrics = [
        {
            **result.metric._asdict(),
            "against": result.metric.against.value,
            "kvorum": result.kvorum,
            "reference": None if math.isnan(result.etcd) else result.etcd,
            "ratio": None if math.isnan(result.ratio) else result.ratio,
            "verdict": result.verdict,
        }
        for result in results
    ]
    save_json({"run": metadata, "figures": metrics}, path)


def save_json(document: object, path: Path) -> None:
    """Replaces a JSON file atomically, so that an interrupted run keeps its earlier results."""
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_suffix(".tmp")
    partial.write_text(json.dumps(document, indent=2) + "\n")
    partial.replace(path)


def load_pyplot() -> Any:
    import matplotlib as mpl  # only here: a run without a plot needs no matplotlib

    mpl.use("Agg")
    from matplotlib import pyplot

    return pyplot


def plot(results: Sequence[Result], path: Path) -> None:
    """A bar per figure: kvorum / reference on a logarithmic axis, coloured by the verdict, with target and goal."""
    pyplot = load_pyplot()
    plotted = [result for result in results if not math.isnan(result.ratio) and result.ratio > 0]
    colours = {"goal": "#2a9d4a", "target": "#8bc34a", "MISSED": "#d1495b", "-": "#9e9e9e"}
    figure, axes = pyplot.subplots(figsize=(11, 1.2 + 0.42 * max(1, len(plotted))))
    for line, result in enumerate(plotted):
        axes.barh(line, result.ratio - 1, left=1, color=colours[result.verdict], height=0.62)
        if result.metric.against is Against.RATIO:
            for value, mark in ((result.metric.target, "|"), (result.metric.goal, "D")):
                if value is not None:
                    axes.plot(value, line, mark, color="black", markersize=5)
        text = f"{format_number(result.kvorum)} / {format_number(result.etcd)} {result.metric.unit}"
        axes.annotate(text, (1.01, line), xycoords=("axes fraction", "data"), va="center", fontsize=8)
    axes.set_yticks(
        range(len(plotted)), [f"{result.metric.case}: {result.metric.name}" for result in plotted], fontsize=9
    )
    axes.invert_yaxis()
    axes.set_xscale("log")
    axes.margins(x=0.05, y=0.02)
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set_xlabel("kvorum / reference, same machine, one run (| target, ◆ goal; green: goal met, red: target missed)")
    figure.tight_layout()
    figure.savefig(path, dpi=130)
    pyplot.close(figure)


def plot_watchers(results: Sequence[Result], path: Path) -> None:
    """Plots CPU per delivery against the number of watchers, for the members and proxies of kvorum and etcd.

    Writes nothing if fewer than two watcher counts were measured.
    """
    lines: dict[str, list[tuple[int, float]]] = {}
    for result in results:
        group, _, count = result.metric.case.partition("-")
        if group == "watchers":
            component = result.metric.name.removesuffix(" CPU")
            lines.setdefault(f"kvorum {component}", []).append((int(count), result.kvorum))
            lines.setdefault(f"reference {component}", []).append((int(count), result.etcd))
    if max(map(len, lines.values()), default=0) < 2:
        return
    pyplot = load_pyplot()
    figure, axes = pyplot.subplots(figsize=(8, 5))
    for label, points in lines.items():
        colour = "#2a9d4a" if label.startswith("kvorum") else "#d1495b"
        style = "-o" if label.endswith("member") else "--s"
        axes.plot([x for x, _ in points], [y for _, y in points], style, color=colour, label=label)  # NaN: a gap
    axes.set_xscale("log")
    axes.set_yscale("log")
    axes.set_xlabel("watchers of one key")
    axes.set_ylabel("server CPU, us per delivered event")
    axes.set_title("Cost per event by number of watchers (up to 100 streams)")
    axes.grid(visible=True, which="both", alpha=0.3)
    axes.legend()
    figure.tight_layout()
    figure.savefig(path, dpi=130)
    pyplot.close(figure)
