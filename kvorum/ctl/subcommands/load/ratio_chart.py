"""Shows the ratios of a comparison as cells of a table, and as a chart."""

import math
from collections.abc import Sequence
from typing import Final

from kvorum.ctl.html_pages import table
from kvorum.ctl.subcommands.load.comparison import Ratio

RATIO_COLUMNS: Final = ("measure", "ratio", "from", "to")

_WIDTH: Final = 760
_LEFT: Final = 150
_RIGHT: Final = _WIDTH - 30
_ROW_HEIGHT: Final = 40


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
