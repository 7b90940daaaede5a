"""Locust's web page and HTML report, for a run whose initial data takes long."""

import contextlib
import socket

import pytest

from kvorum import Client
from loadtest.harness.launcher import Port
from tests.console.chromium import TIMEOUT_MS, needs_chromium
from tests.kvorum.locust.runs import command
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.full, pytest.mark.real_exec, needs_chromium]

SLOW_SETUP = """
import os, time
from kvorum.locust import hooks
from kvorum.locust.scenarios.mixed_kv import Caller, MixedKv

def prepare(run, populate=MixedKv.prepare):
    populate(run)
    while not os.path.exists("proceed"):
        time.sleep(0.1)

MixedKv.prepare, hooks.SATURATION_WARNING = prepare, 0
"""


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.parametrize("options", [(), ("--processes=1",)], ids=["local", "master"])
def test_page_shows_a_run_during_its_setup_and_reports_have_the_verdict(browser, in_process_member, tmp_path, options):
    (tmp_path / "slow.py").write_text(SLOW_SETUP)
    with contextlib.ExitStack() as stack:
        port = Port()
        stack.callback(port.release)
        flags = f"--endpoints={in_process_member.address} --web --web-port={port.number} --html=report.html --users=2"
        flags += " --duration=0"  # By default, a run stops itself after 10 s, and its Stop button disappears.
        test = stack.enter_context(command(tmp_path, "slow.py", *flags.split(), "--keys=9", "--user-rate=9", *options))
        db = stack.enter_context(Client(in_process_member.address, timeout=DEADLINE_S))
        page, url = stack.enter_context(browser.new_page()), f"http://127.0.0.1:{port.number}"
        page.set_default_timeout(TIMEOUT_MS)

        def status():
            return page.request.get(f"{url}/stats/requests").json()

        def click(name):
            page.get_by_role("button", name=name, exact=True).click()

        def start():
            page.goto(url)
            if status()["state"] == "stopped":
                click("New")
            click("Start")
            wait_for(lambda: db.count(prefix="loadtest/"))
            wait_for(lambda: status()["state"] == "spawning")

        def stop():
            click("Stop")
            wait_for(lambda: status()["state"] in ("ready", "stopped") and not db.count(prefix="loadtest/"))

        wait_for(lambda: is_listening(port.number) and (not options or status()["workers"]))
        start()
        stop()
        start()
        for _ in range(2):
            page.wait_for_event("response", lambda response: response.url.endswith("/stats/requests"))
        (tmp_path / "proceed").touch()
        for row in ("Range", "Put"):
            page.get_by_role("cell", name=row, exact=True).wait_for()
        stop()
        page.goto(f"{url}/stats/report")
        served = page.locator("#verdict").inner_text()
        assert "mixed_kv: passed" in served and "Warning: the load generator" in served
        test.process.terminate()
        test.expect_status(0)
        page.goto((tmp_path / "report.html").as_uri())
        page.get_by_text("Request Statistics").wait_for()
        assert page.locator("#verdict").inner_text() == served
