"""What the console costs: how soon its first screen is there, and what open pages take of a member.

On a busy machine the first screen comes late, whatever the console does: so its CPU time is told, too, as the page's
own thread and the members spend it.

    python -m loadtest.console --tabs 10 --seconds 60
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import time
from typing import Final

from loadtest.harness import processes
from loadtest.harness.cluster import running_cluster
from loadtest.harness.launcher import Kind, Server

SETTLE_S: Final = 12.0
"""Until the first samples are there and the pages ask at their usual pace."""

TABLE_SHOWN: Final = """
    new Promise((resolve) => {
      const look = () => document.querySelector("tbody tr") ? resolve(performance.now()) : requestAnimationFrame(look);
      look();
    })
"""
"""Milliseconds from the start of the navigation to the table of members."""


def cpu_percent(member: Server, seconds: float) -> float:
    """Of one core, over that time."""
    cpu_s, began_s = processes.cpu_s(member.pid), time.monotonic()
    time.sleep(seconds)
    return 100 * (processes.cpu_s(member.pid) - cpu_s) / (time.monotonic() - began_s)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tabs", type=int, default=10)
    parser.add_argument("--seconds", type=float, default=60.0)
    arguments = parser.parse_args()
    from playwright.sync_api import sync_playwright  # of the test environment

    with running_cluster(Kind.KVORUM) as cluster, sync_playwright() as playwright:
        member = cluster.members[0]
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        first_ms, page_ms, member_ms = [], [], []
        for _ in range(arguments.tabs):
            page = browser.new_context().new_page()  # with nothing in its cache
            devtools = page.context.new_cdp_session(page)
            devtools.send("Performance.enable", {"timeDomain": "threadTicks"})
            before_s = [processes.cpu_s(one.pid) for one in cluster.members]
            page.goto(f"http://{member.address}/console/", wait_until="commit")
            first_ms.append(page.evaluate(TABLE_SHOWN))
            spent_s = [processes.cpu_s(one.pid) for one in cluster.members]
            member_ms.append(1000 * (sum(spent_s) - sum(before_s)))
            metrics = {one["name"]: one["value"] for one in devtools.send("Performance.getMetrics")["metrics"]}
            page_ms.append(1000 * metrics["TaskDuration"])
        first, own, served = (statistics.median(times) for times in (first_ms, page_ms, member_ms))
        print(f"first screen: {first:.0f} ms (median); CPU: {own:.0f} ms of the page, {served:.0f} ms of all members")
        time.sleep(SETTLE_S)
        with_tabs = cpu_percent(member, arguments.seconds)
        browser.close()
        time.sleep(1.0)
        without = cpu_percent(member, arguments.seconds)
        print(f"a member with {arguments.tabs} open pages: {with_tabs:.2f} % of a core, without: {without:.2f} %")


if __name__ == "__main__":
    main()
