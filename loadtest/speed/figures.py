"""The figures that the manual publishes, and their Markdown tables."""

import re
from collections.abc import Iterable, Mapping, Sequence
from statistics import median
from typing import Final, NamedTuple

from loadtest.suite.report import format_number

Rounds = list[dict[str, dict[str, float]]]
"""The measurements of each round by server, `kvorum` or `etcd`, and by name."""

Results = Mapping[str, Rounds]
"""The rounds by load."""


class Figure(NamedTuple):
    label: str
    name: str
    unit: str = ""
    """A count has none. It may be zero, so it has no ratio."""


TABLES: Final = {
    "fan-out": (
        Figure("proxy CPU per delivered event", "proxy CPU", "us"),
        Figure("from a write to its last delivery: p50", "p50", "ms"),
        Figure("from a write to its last delivery: p99", "p99", "ms"),
    ),
    "fleet": (
        Figure("all join: time", "join time", "s"),
        Figure("all join: CPU", "join CPU", "s"),
        Figure("all join: failed calls", "join failed_calls"),
        Figure("10 s of renewals: CPU", "idle CPU", "s"),
        Figure("of that, the member's", "idle member CPU", "s"),
        Figure("10 writes, two per second: CPU", "steady CPU", "s"),
        Figure("a burst of 100 writes: CPU", "burst CPU", "s"),
        Figure("all reconnect: time", "storm time", "s"),
        Figure("all reconnect: CPU", "storm CPU", "s"),
        Figure("the proxy restarts: time", "rejoin time", "s"),
        Figure("the proxy restarts: CPU", "rejoin CPU", "s"),
        Figure("memory per agent", "join KiB per agent", "KiB"),
        Figure("lost leases", "leases lost_leases"),
    ),
    "production": (
        Figure("create, 64 in flight: CPU", "create CPU", "s"),
        Figure("update, 1 in flight: p50", "update-1 p50", "ms"),
        Figure("update, 8 in flight: CPU", "update-8 CPU", "s"),
        Figure("update, 64 in flight: CPU", "update-64 CPU", "s"),
        Figure("update, 64 in flight: p99", "update-64 p99", "ms"),
        Figure("watch catch-up: time", "replay time", "s"),
        Figure("watch catch-up: CPU", "replay CPU", "s"),
        Figure("the same at a member that was watched: CPU", "replay-watched CPU", "s"),
        Figure("linearizable get, 8 in flight: p50", "get-8 p50", "ms"),
        Figure("linearizable get, 64 in flight: CPU", "get-64 CPU", "s"),
        Figure("two lists at rest: CPU", "list CPU", "s"),
        Figure("updates during lists: p99", "mixed p99", "ms"),
        Figure("leases: CPU", "lease CPU", "s"),
        Figure("contended STM: CPU", "stm CPU", "s"),
        Figure("compaction: CPU", "compact CPU", "s"),
        Figure("bytes written to disk", "total written", "MiB"),
        Figure("memory at the end", "total memory", "MiB"),
        Figure("disk use at the end", "total disk", "MiB"),
    ),
    "commands": (
        Figure("`get` of one key: time", "get", "ms"),
        Figure("`snapshot save`: time", "save", "s"),
        Figure("`snapshot status`: time", "status", "s"),
        Figure("`snapshot restore`: time", "restore", "s"),
    ),
}

SIZES: Final = {"500 bytes": (500, 1), "5.6 KB": (5600, 1), "5.6 KB, three members": (5600, 3), "24 KB": (24_000, 1)}
"""The loads of the table of object sizes, each with its bytes per object and its number of members."""


def ratios(rounds: Rounds, name: str) -> list[float]:
    """The machine's speed drifts, so each value is compared only with etcd's of the same round."""
    return [measured["kvorum"][name] / measured["etcd"][name] for measured in rounds]


def format_range(values: Sequence[float], style: str = ".2f") -> str:
    return f"{median(values):{style}} ({min(values):{style}}\N{EN DASH}{max(values):{style}})"


def _ratio_cell(rounds: Rounds, name: str) -> str:
    values = ratios(rounds, name)
    return f"**{format_range(values)}**" if round(median(values), 2) > 1 else format_range(values)


def _row(figure: Figure, rounds: Rounds) -> list[str]:
    servers = [[measured[server][figure.name] for measured in rounds] for server in ("kvorum", "etcd")]
    if not figure.unit:
        return [figure.label, *(format_range(values, ",.0f") for values in servers), ""]
    medians = [f"{format_number(median(values))} {figure.unit}" for values in servers]
    return [figure.label, *medians, _ratio_cell(rounds, figure.name)]


def format_table(columns: Sequence[str], rows: Iterable[Sequence[str]], corner: str = "") -> str:
    """Returns a Markdown table. Each row starts with its label, and `corner` is the heading of the labels."""
    head, *body = (f"| {' | '.join(cells)} |" for cells in ([corner, *columns], *rows))
    return "\n".join([head, "|---" * (len(columns) + 1) + "|", *body])


def format_tables(results: Results) -> dict[str, str]:
    tables = {
        load: format_table(["kvorum", "etcd", "ratio"], [_row(figure, results[load]) for figure in figures])
        for load, figures in TABLES.items()
    }
    sizes = [results[load] for load in SIZES]
    rows = [[step, *(_ratio_cell(rounds, step) for rounds in sizes)] for step in sizes[0][0]["kvorum"]]
    return tables | {"sizes": format_table(list(SIZES), rows)}


def fill_page(page: str, blocks: Mapping[str, str]) -> str:
    """Replaces the paragraph or table that follows each block's comment. Raises ValueError if a comment is missing."""
    for name, block in blocks.items():
        comment = f"<!--speed:{name}-->"
        if not (old := re.search(rf"{comment}\n\n((?:.+\n)+)", page)):
            raise ValueError(f"the page lacks {comment}, followed by an empty line and the text to replace")
        page = f"{page[: old.start(1)]}{block}\n{page[old.end(1) :]}"
    return page
