"""An operator's urgent jobs in a real Chromium: check a rollout, find a key, and get back its value."""

import pytest

from kvorum.client.recipes.rollout import Report, Versions, digest_of, encode_report, report_key
from tests.console.actions import click, see
from tests.console.chromium import TIMEOUT_MS, needs_chromium
from tests.servers import start_in_process

pytestmark = [pytest.mark.live, pytest.mark.full, needs_chromium]


@pytest.fixture
def member():
    with start_in_process() as member:
        yield member


@pytest.fixture
def db(member):
    with member.client() as db:
        yield db


@pytest.fixture
def page(browser, member):
    with browser.new_context(base_url=f"http://{member.address}/console/") as window:
        window.set_default_timeout(TIMEOUT_MS)
        page = window.new_page()
        errors = []
        page.on("pageerror", lambda error: errors.append(str(error)))
        yield page
        assert not errors


def test_rollout_shows_an_error_as_text_and_follows_the_agents(page, db):
    def report(applied, error=""):
        db.put(report_key("web-1", "host"), encode_report(Report({b"/config/": Versions(applied)}, error)))

    db.put("/config/mode", "fast")
    report("old", "<b>unknown</b> directive")
    page.goto("#/rollouts")
    page.get_by_role("link", name="/config/").click()
    see(page, "0 of 1 agent is current; 1 failed")
    see(page, "<b>unknown</b> directive")
    report(digest_of([db.get("/config/mode")]))
    see(page, "1 of 1 agent is current")
    page.get_by_label("Expected agents").fill("3")
    click(page, "Show")
    see(page, "2 have not reported")
