"""Measures the web console: the time to its first screen, and a member's CPU use with open tabs.

A busy machine delays the first screen regardless of the console, so the CPU time of the page's main thread and of the
members is reported too.
"""

from __future__ import annotations

import shutil
import statistics
import time
from typing import Final

from loadtest import options
from loadtest.harness import processes
from loadtest.harness.cluster import running_cluster
from loadtest.harness.launcher import Kind, Server

SETTLE_S: Final = 12.0
"""The time until the first samples exist and the tabs poll at their normal rate."""

WAIT_FOR_TABLE_JS: Final = """
    new Promise((resolve) => {
      const look = () => document.querySelector("tbody tr") ? resolve(performance.now()) : requestAnimationFrame(look);
      look();
    })
"""
"""Milliseconds from the start of the navigation to the table of members."""


def cpu_percent(member: Server, seconds: float) -> float:
    cpu_s, started_s = processes.cpu_s(member.pid), time.monotonic()
    time.sleep(seconds)
    return 100 * (processes.cpu_s(member.pid) - cpu_s) / (time.monotonic() - started_s)


def main() -> None:
    parser = options.new_parser("console", __doc__)
    options.add_count(parser, "--tabs", 10, "open pages")
    parser.add_argument("--seconds", type=float, default=60.0)
    arguments = parser.parse_args()
    from playwright.sync_api import sync_playwright  # a test dependency

    with running_cluster(Kind.KVORUM) as cluster, sync_playwright() as playwright:
        member = cluster.members[0]
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        first_ms, page_ms, member_ms = [], [], []
        for _ in range(arguments.tabs):
            page = browser.new_context().new_page()  # with nothing in its cache
            devtools = page.context.new_cdp_session(page)
            devtools.send("Performance.enable", {"timeDomain": "threadTicks"})
            before_s = [processes.cpu_s(item.pid) for item in cluster.members]
            page.goto(f"http://{member.address}/console/", wait_until="commit")
            first_ms.append(page.evaluate(WAIT_FOR_TABLE_JS))
            spent_s = [processes.cpu_s(item.pid) for item in cluster.members]
            member_ms.append(1000 * (sum(spent_s) - sum(before_s)))
            metrics = {item["name"]: item["value"] for item in devtools.send("Performance.getMetrics")["metrics"]}
            page_ms.append(1000 * metrics["TaskDuration"])
        first, page_cpu_ms, member_cpu_ms = (statistics.median(times) for times in (first_ms, page_ms, member_ms))
        print(
            f"first screen: {first:.0f} ms (median); CPU: {page_cpu_ms:.0f} ms of the page, "
            f"{member_cpu_ms:.0f} ms of all members"
        )
        time.sleep(SETTLE_S)
        with_tabs = cpu_percent(member, arguments.seconds)
        browser.close()
        time.sleep(1.0)
        without = cpu_percent(member, arguments.seconds)
        print(f"a member with {arguments.tabs} open pages: {with_tabs:.2f} % of a core, without: {without:.2f} %")
