"""The HTML reports of a search and of a comparison. Locust's own report describes a single run, so it fits neither."""

import html
import math
from collections.abc import Iterable, Sequence
from typing import Final

from kvorum.ctl.subcommands.load.comparison import Ratio

RATIO_COLUMNS: Final = ("measure", "ratio", "from", "to")

_STYLE: Final = (
    "body{font-family:sans-serif;max-width:1200px;margin:auto;padding:0 24px}"
    "table{margin-bottom:24px}th,td{padding:2px 10px;text-align:right}.text{text-align:left}"
)
_WIDTH: Final = 760
_LEFT: Final = 150
_RIGHT: Final = _WIDTH - 30
_ROW_HEIGHT: Final = 40


def page(verdict: str, lines: Iterable[str], body: str) -> str:
    """A whole page that needs no network. Only `body` is HTML."""
    title = html.escape(verdict)
    paragraphs = "".join(f"<p>{html.escape(line)}</p>" for line in lines)
    head = f'<meta charset="utf-8"><title>{title}</title><style>{_STYLE}</style>'
    return (
        f'<!doctype html><html lang="en">{head}<header id="verdict"><h1>{title}</h1>{paragraphs}</header>{body}</html>'
    )


def table(name: str, columns: Sequence[str], rows: Iterable[Sequence[str]], text_columns: Sequence[str]) -> str:
    """All other columns are aligned as numbers."""

    def row(tag: str, values: Sequence[str]) -> str:
        classes = [' class="text"' if column in text_columns else "" for column in columns]
        cells = [f"<{tag}{kind}>{html.escape(value)}</{tag}>" for kind, value in zip(classes, values, strict=True)]
        return f"<tr>{''.join(cells)}</tr>"

    return f'<table id="{name}">{row("th", columns)}{"".join(row("td", values) for values in rows)}</table>'


def ratio_cells(ratio: Ratio) -> tuple[str, ...]:
    """Returns a ratio's value for each of `RATIO_COLUMNS`."""
    name = ratio.name if ratio.decides else f"{ratio.name} (not judged)"
    return name, *(f"{value:.2f}" for value in (ratio.mean, ratio.low, ratio.high))


def ratios_html(ratios: Sequence[Ratio], max_slowdown: float) -> str:
    """Plots each measure's pairs and interval on a logarithmic axis, and lists them."""
    limit = 1 + max_slowdown
    reach = 1.2 * max(math.log(limit), 0.1, *(abs(math.log(value)) for ratio in ratios for value in ratio.values))
    bottom = _ROW_HEIGHT * (len(ratios) + 1)

    def x_of(ratio: float) -> float:
        position = max(-1.0, min(1.0, math.log(ratio) / reach))
        return round(_LEFT + (_RIGHT - _LEFT) * (position + 1) / 2, 1)

    parts = [
        f'<path d="M{x_of(1)} 25V{bottom}" stroke="#888"/>',
        f'<path d="M{x_of(limit)} 25V{bottom}" stroke="#d62728" stroke-dasharray="6 4"/>',
        f'<text x="{x_of(limit)}" y="16" fill="#d62728">--max-slowdown</text>',
    ]
    ticks = math.exp(-reach), 1, math.exp(reach)
    parts += [f'<text x="{x_of(tick)}" y="{bottom + 18}" text-anchor="middle">{tick:.2f}</text>' for tick in ticks]
    for number, ratio in enumerate(ratios, 1):
        y = _ROW_HEIGHT * number + 10
        colour = "#1f77b4" if ratio.decides else "#888"
        parts.append(f'<text x="{_LEFT - 15}" y="{y + 4}" text-anchor="end">{ratio.name}</text>')
        parts.append(f'<path d="M{x_of(ratio.low)} {y}H{x_of(ratio.high)}" stroke="{colour}" stroke-width="3"/>')
        parts.append(f'<path d="M{x_of(ratio.mean)} {y - 9}v18" stroke="{colour}" stroke-width="3"/>')
        parts += [
            f'<circle cx="{x_of(value)}" cy="{y}" r="4" fill="{colour}" opacity=".35"/>' for value in ratio.values
        ]
    size = f'viewBox="0 0 {_WIDTH} {bottom + 30}" width="{_WIDTH}" style="max-width: 100%" font-size="13"'
    return (
        f'<svg role="img" aria-label="The ratio of each measure" {size}>{"".join(parts)}</svg>'
        "<p>Each point is a pair of rounds, and each bar the interval of their mean.</p>"
        + table("ratios", RATIO_COLUMNS, map(ratio_cells, ratios), ["measure"])
    )
