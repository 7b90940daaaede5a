"""Draws the steps of --find-max for the HTML report: throughput and latency against users, and a table.

The charts are inline SVG, so that the report stays one file that needs no network.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from kvorum.ctl.html_pages import table
from kvorum.locust.report import format_ms
from kvorum.locust.search import Step, latest
from kvorum.locust.steps import COLUMNS, cells, step_name

_WIDTH: Final = 560
_HEIGHT: Final = 300
_LEFT: Final = 70
_RIGHT: Final = _WIDTH - 30
_TOP: Final = 50
_BOTTOM: Final = _HEIGHT - 45
_COLOURS: Final = ("#1f77b4", "#e07b00")

Series = Mapping[str, Callable[[Step], float]]


def steps_html(steps: Sequence[Step], max_p99_ms: float) -> str:
    if not steps:
        return ""
    throughput: dict[str, Callable[[Step], float]] = {"calls": lambda step: step.calls_per_s}
    if any(step.events_per_s for step in steps):
        throughput["events"] = lambda step: step.events_per_s
    latency: Series = {"p50": lambda step: step.p50_ms, "p99": lambda step: step.p99_ms}
    by_users = latest(steps)
    return (
        _chart("Throughput per second", by_users, throughput, 0)
        + _chart("Latency of the slowest operation, in ms", by_users, latency, max_p99_ms)
        + "<p>Hollow points are steps that failed.</p>"
        + table("steps", COLUMNS, map(cells, steps), ["result"])
    )


def operations_html(step: Step, results: Mapping[str, Any]) -> str:
    """One step's rows and errors, from its `results`."""
    latencies = ("p50", "p90", "p99", "max")
    rows = [
        (
            one["type"],
            one["name"],
            f"{one['count']:,}",
            f"{one['failures']:,}",
            *(format_ms(one[key]) for key in latencies),
        )
        for one in results["operations"]
    ]
    columns = ("type", "name", "count", "failures", *(f"{key} ms" for key in latencies))
    errors = [(f"{one['count']:,}", one["error"]) for one in results["errors"]]
    return (
        f"<h2>Operations of {step_name(step)}</h2>"
        + table("operations", columns, rows, ["type", "name"])
        + (table("errors", ("count", "error"), errors, ["error"]) if errors else "")
    )


def _ticks(highest: float) -> list[int]:
    """Returns round values from 0 to at least `highest`."""
    rough = max(highest / 5, 1)
    unit = 10 ** math.floor(math.log10(rough))
    interval = next(unit * factor for factor in (1, 2, 5, 10) if unit * factor >= rough)
    return [interval * number for number in range(max(1, math.ceil(highest / interval)) + 1)]


def _text(x: float, y: float, content: str, anchor: str = "middle", colour: str = "currentColor") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" fill="{colour}">{content}</text>'


def _chart(title: str, steps: Sequence[Step], series: Series, limit: float) -> str:
    """Returns one chart of steps in the order of their users. A `limit` other than 0 is drawn as a dashed line."""
    x_ticks = _ticks(steps[-1].users)
    y_ticks = _ticks(max(limit, *(value(step) for value in series.values() for step in steps)))

    def x_of(users: float) -> float:
        return round(_LEFT + (_RIGHT - _LEFT) * users / x_ticks[-1], 1)

    def y_of(value: float) -> float:
        return round(_BOTTOM - (_BOTTOM - _TOP) * value / y_ticks[-1], 1)

    parts = [_text(_LEFT, 18, title, "start"), _text((_LEFT + _RIGHT) / 2, _HEIGHT - 6, "users")]
    parts += [_text(x_of(tick), _BOTTOM + 20, f"{tick:,}") for tick in x_ticks]
    for tick in y_ticks:
        parts.append(f'<path d="M{_LEFT} {y_of(tick)}H{_RIGHT}" stroke="#8884"/>')
        parts.append(_text(_LEFT - 8, y_of(tick) + 4, f"{tick:,}", "end"))
    if limit:
        parts.append(f'<path d="M{_LEFT} {y_of(limit)}H{_RIGHT}" stroke="#d62728" stroke-dasharray="6 4"/>')
        parts.append(_text(_RIGHT, 38, "--max-p99", "end", "#d62728"))
    for number, (name, value) in enumerate(series.items()):
        colour = _COLOURS[number]
        points = " ".join(f"{x_of(step.users)},{y_of(value(step))}" for step in steps)
        parts.append(_text(_LEFT + 70 * number, 38, name, "start", colour))
        parts.append(f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2"/>')
        for step in steps:
            centre, fill = f'cx="{x_of(step.users)}" cy="{y_of(value(step))}"', "white" if step.failures else colour
            tooltip = f"<title>{step.users:,} users, {name}: {value(step):,.0f}</title>"
            parts.append(f'<circle {centre} r="4" fill="{fill}" stroke="{colour}">{tooltip}</circle>')
    size = f'viewBox="0 0 {_WIDTH} {_HEIGHT}" width="{_WIDTH}" style="max-width: 100%" font-size="13"'
    return f'<svg role="img" aria-label="{title}, against users" {size}>{"".join(parts)}</svg>'
