"""Writes the overload tables of docs/speed.md from the results of the heavy loads."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from loadtest.overload.loads import CROWDS, LOADS
from loadtest.overload.run import KILL_MIB, Result
from loadtest.speed.figures import fill_page, format_table

Results = Mapping[str, Mapping[str, Result]]
"""By the load's name, and then by the server that got the load."""

MEMBER, PROXY, ETCD_MEMBER, ETCD_PROXY = "kvorum member", "kvorum proxy", "etcd member", "etcd proxy"
FRONT_CORE: Final = "kvorum member, front on the generator's core"
TENANTS: Final = {"keyspace": "kvorum proxy, keyspace tenant", "prefix": "kvorum proxy, prefix tenant"}

RATE_COLUMNS: Final = {
    "put-rate": "puts",
    "list-rate": "lists of 260 KB",
    "lock-rate": "Lock calls",
    "mutex-rate": "Go's `Mutex`",
}
NO_RESULT: Final = "no result"


def _cell(result: Result | None, format_result: Callable[[Result], str]) -> str:
    """It is empty if the load does not apply to the server."""
    if result is None:
        return ""
    if any(result.peak_mib(tier) > KILL_MIB for tier in result.peaks):
        return f"over {KILL_MIB:,}"
    return format_result(result) if result.numbers else NO_RESULT


def _member_mib(result: Result) -> str:
    return f"{result.peak_mib('member'):,}"


def _proxy_mib(result: Result) -> str:
    return f"{result.peak_mib('proxy'):,}"


def _quiet_p99(result: Result) -> str:
    return f"{result.quiet['p99_ms']:,.0f} ms" if result.quiet else ""


def _share_of_peak(result: Result) -> str:
    completed = result.numbers["completed_per_s"]
    return f"{completed / result.numbers['peak_per_s']:.0%} ({completed:,.0f}/s)"


def _crowd_time(result: Result) -> str:
    return "not done" if result.errors else f"{result.seconds[0]:.1f} s"


def _memory_table(results: Results) -> str:
    rows = []
    for name, load in LOADS.items():
        runs = results[name]
        at_member = runs.get(MEMBER) or runs[PROXY]  # tenants reach the members only through the proxy
        rows.append(
            [
                load.description,
                _cell(at_member, _member_mib),
                _cell(runs[PROXY], _proxy_mib),
                _cell(runs.get(ETCD_MEMBER), _member_mib),
                _cell(runs.get(ETCD_PROXY), _proxy_mib),
                _cell(at_member, _quiet_p99),
            ]
        )
    return format_table([MEMBER, PROXY, ETCD_MEMBER, ETCD_PROXY, "quiet client of kvorum: p99"], rows, corner="load")


def _rate_table(results: Results) -> str:
    servers = (MEMBER, FRONT_CORE, PROXY, *TENANTS.values(), ETCD_MEMBER, ETCD_PROXY)
    rows = [
        [server, *(_cell(results[name].get(server), _share_of_peak) for name in RATE_COLUMNS)] for server in servers
    ]
    return format_table(list(RATE_COLUMNS.values()), rows)


def _crowd_table(results: Results) -> str:
    rows = [[server, *(_cell(results[name][server], _crowd_time) for name in CROWDS)] for server in (PROXY, ETCD_PROXY)]
    return format_table([f"{part.clients:,}" for part in CROWDS.values()], rows, corner="connections")


_TABLES: Final[dict[str, tuple[Mapping[str, object], Callable[[Results], str]]]] = {
    "memory": (LOADS, _memory_table),
    "rates": (RATE_COLUMNS, _rate_table),
    "crowds": (CROWDS, _crowd_table),
}


def write_tables(results: Results, versions: str, page: Path) -> list[str]:
    """Writes each table whose loads have all run, with the versions that it measures. Returns their names."""
    complete = [name for name, (loads, _) in _TABLES.items() if results.keys() >= loads.keys()]
    blocks = {}
    for name in complete:
        blocks[f"overload-{name}"] = _TABLES[name][1](results)
        blocks[f"overload-{name}-versions"] = f"Measured with {versions}."
    page.write_text(fill_page(page.read_text(), blocks))
    return complete
