"""The console's Clients page in a real Chromium, with mTLS, authentication and a proxy."""

import pytest

from tests.console.chromium import TIMEOUT_MS, needs_chromium
from tests.identities.site import Site, watching

pytestmark = [pytest.mark.live, pytest.mark.full, needs_chromium]

MARKUP = "agent-<img src=x>"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("clients")) as site:
        site.start_cluster()
        site.add_agents()
        for line in ("user add admin:secret", "user grant-role admin root"):
            site.ctl(line)
        for arguments in ([MARKUP], ["agent-9"], ["browser", "--no-common-name"]):
            site.issue(*arguments)
        site.ctl("keyspace create shop --requests-per-second=500 --auto-compaction-retention=90m")
        site.ctl("keyspace create bank")
        site.issue("shop-app", "--tenant shop")
        site.proxy = site.start_proxy()
        yield site


def test_browser_logs_in_and_shows_clients_watches_limits_and_lock_holders(site, browser):
    tls, origin = site.tls("browser"), f"https://{site.members[0].address}"
    certificate = {"origin": origin, "certPath": tls.certificate, "keyPath": tls.key}
    with (
        browser.new_context(client_certificates=[certificate], ignore_https_errors=True) as window,
        watching(site.proxy, site.tls(MARKUP), b"/config/"),
        watching(site.members[0], site.tls("agent-9"), b"/agents/agent-9/"),
    ):
        page = window.new_page()
        page.set_default_timeout(TIMEOUT_MS)
        page.goto(f"{origin}/#/clients")
        page.locator("#name").fill("root")
        page.get_by_label("Password").fill("secret")
        page.keyboard.press("Enter")
        page.get_by_role("alert").filter(has_text="root has no password").get_by_text("user add admin").wait_for()
        page.get_by_label("User", exact=True).fill("admin")
        page.get_by_label("Password").fill("secret")
        page.get_by_role("button", name="Log in").click()
        page.locator("#proxies tr").filter(has_text="proxy0").filter(has_text="healthy").wait_for()
        rows = page.locator("#clients tr")
        rows.filter(has_text="agent-9").filter(has_text="m1").wait_for()
        assert not rows.filter(has_text="Chrome").count()
        page.get_by_label("Watched key").fill("/config/x")
        page.keyboard.press("Enter")
        page.get_by_text("Showing 1 of 1.").wait_for()
        assert MARKUP in rows.last.inner_text() and not page.locator("main img").count()
        rows.last.get_by_role("cell").first.click()
        page.locator("#watches").get_by_role("cell", name="/config0").wait_for()

        page.get_by_role("link", name="Cluster").click()
        page.get_by_text("1 keyspace is not compacted").wait_for()
        page.locator("#proxies tr").filter(has_text="proxy0").filter(has_text="healthy").wait_for()

        page.get_by_role("link", name="Users").click()
        page.get_by_text("read and write /agents/{user}/… (per user)").wait_for()
        page.get_by_role("button", name="Revoke role agent from agent-*").wait_for()
        page.get_by_role("button", name="Change password").last.click()
        page.get_by_label("Password", exact=True).fill("secret")
        page.keyboard.press("Enter")
        page.get_by_text("root was created without a password").wait_for()

        page.get_by_role("dialog").get_by_role("button", name="Cancel").click()
        page.get_by_role("link", name="Keyspaces").click()
        page.get_by_role("row").filter(has_text="500 requests/s").filter(has_text="90 min").wait_for()
        page.get_by_role("row").filter(has_text="bank").filter(has_text="no auto-compaction").wait_for()
        with site.client(site.proxy, site.tls("shop-app")).lock("billing", ttl=600):
            page.get_by_role("button", name="shop").click()
            page.get_by_role("link", name="Leases").click()
            page.get_by_role("link", name="shop-app at").click()
            page.get_by_role("heading", name="Leases that it renews").wait_for()
