"""The chart of README.md: kvorum's cost as a multiple of etcd's."""

from pathlib import Path
from statistics import median
from typing import Final

from loadtest.speed.figures import Results, ratios
from loadtest.suite.report import load_pyplot

BARS: Final = {
    "Fan-out: CPU per event": ("fan-out", "proxy CPU"),
    "Fan-out: time to reach all": ("fan-out", "p50"),
    "Fleet joins: CPU": ("fleet", "join CPU"),
    "Fleet gets a burst of writes: CPU": ("fleet", "burst CPU"),
    "Fleet reconnects: CPU": ("fleet", "storm CPU"),
    "Fleet's proxy restarts: time": ("fleet", "rejoin time"),
    "Fleet: memory per agent": ("fleet", "join KiB per agent"),
    "Leases: CPU": ("production", "lease CPU"),
    "Updates, 64 in flight: CPU": ("production", "update-64 CPU"),
    "Updates, 64 in flight: p99": ("production", "update-64 p99"),
    "Updates, 1 in flight: p50": ("production", "update-1 p50"),
    "Contended STM: CPU": ("production", "stm CPU"),
    "Lists of 500 B objects, 1 member: CPU": ("500 bytes", "later lists"),
    "Lists of 3 KB objects, 3 members: CPU": ("production", "list CPU"),
    "Watch catch-up, 3 KB objects: CPU": ("production", "replay CPU"),
    "Members: memory": ("production", "total memory"),
    "Snapshot save: time": ("commands", "save"),
    "Snapshot restore: time": ("commands", "restore"),
}

COLOURS: Final = {"kvorum is ahead": "#2b7bba", "rounds differ": "#a8adb3", "etcd is ahead": "#e08a2e"}


def draw_chart(results: Results, caption: str, path: Path) -> None:
    pyplot = load_pyplot()
    rows = [ratios(results[load], name) for load, name in BARS.values()]
    ahead, undecided, behind = COLOURS.values()
    # Text stays text, and the same results give the same file.
    with pyplot.rc_context({"svg.fonttype": "none", "svg.hashsalt": "speed"}):
        figure, axes = pyplot.subplots(figsize=(8.5, 1 + 0.27 * len(rows)), layout="constrained")
        for line, values in enumerate(rows):
            middle = median(values)
            axes.barh(line, middle, 0.7, color=ahead if max(values) < 1 else behind if min(values) > 1 else undecided)
            axes.plot([min(values), max(values)], [line, line], color="black", linewidth=1)
            axes.annotate(f"{middle:.2f}", (1.01, line), xycoords=("axes fraction", "data"), va="center")
        axes.axvline(1, color="grey", linewidth=1, linestyle="--")
        axes.set_yticks(range(len(rows)), list(BARS))
        axes.set_ylim(len(rows) - 0.4, -0.6)
        axes.set_xlabel(f"{caption}: median and range; lower is better")
        axes.spines[["top", "right"]].set_visible(False)
        patches = [pyplot.Rectangle((0, 0), 1, 1, color=colour, label=text) for text, colour in COLOURS.items()]
        axes.legend(handles=patches, loc="lower center", bbox_to_anchor=(0.5, 1), ncols=3, frameon=False)
        figure.savefig(path, metadata={"Date": None, "Creator": None})
    pyplot.close(figure)
