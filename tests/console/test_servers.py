"""The pages stay true behind `kvorumctl console` for every kind of server, with thousands of keys and leases."""

import contextlib

import pytest

from kvorum.pb import rpc_pb2 as rpc
from tests.calls import Api
from tests.console.actions import click, put_many, see
from tests.console.chromium import TIMEOUT_MS, needs_chromium
from tests.console.command import running_console
from tests.servers import start_etcd, start_kvorum, start_proxy

pytestmark = [pytest.mark.live, pytest.mark.full, needs_chromium]

TENANTS = "tenants: [{name: a, namespace: a/, authorities: [127.0.0.1]}]"


@pytest.fixture(scope="module", params=["member", "etcd", "prefix tenant"])
def server(request, tmp_path_factory):
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(start_etcd() if request.param == "etcd" else start_kvorum())
        if request.param == "prefix tenant":
            (path := tmp_path_factory.mktemp("tenants") / "tenants.yaml").write_text(TENANTS)
            server = stack.enter_context(start_proxy([server.address], {"namespaces-file": str(path)}))
        yield server


@pytest.fixture(scope="module")
def console(server):
    with running_console(server) as console:
        yield console


@pytest.fixture
def api(server):
    with Api(server.address) as api:
        yield api


@pytest.fixture
def db(server):
    with server.client() as db:
        yield db


@pytest.fixture
def window(browser):
    with browser.new_context() as window:
        window.set_default_timeout(TIMEOUT_MS)
        errors = []
        window.on("weberror", lambda error: errors.append(str(error.error)))
        yield window
        assert not errors


@pytest.fixture
def open_tab(window, console):
    def open_tab(view):
        tab = window.new_page()
        tab.clock.install()
        tab.goto(console.url)
        tab.locator("#tabs a").first.wait_for()
        tab.evaluate("view => location.hash = view", view)
        return tab

    return open_tab


def advance_until(page, locator, state="visible", refreshes=20):
    """Lets the page's timers expire until the element has that state."""
    for _ in range(refreshes):
        if locator.is_visible() == (state == "visible"):
            return
        page.clock.fast_forward(10_000)
        with contextlib.suppress(pytest.importorskip("playwright.sync_api").TimeoutError):
            locator.wait_for(state=state, timeout=500)
    locator.wait_for(state=state)


@contextlib.contextmanager
def leases(api, number):
    ids = [api(rpc.LeaseGrantRequest(TTL=3600)).ID for _ in range(number)]
    yield ids
    for lease in ids:
        api(rpc.LeaseRevokeRequest(ID=lease))


@pytest.mark.parametrize("number", [1, 50, 2000])
def test_lock_on_an_old_lease_appears_and_disappears_without_a_reload(open_tab, api, number):
    with leases(api, number) as ids:
        put_many(api, [b"data/%d.txt" % each for each in range(2000)], ids[0])
        page = open_tab("#/leases")
        see(page, "No active locks or elections.")
        key = b"late/%x" % ids[-1]
        api(rpc.PutRequest(key=key, lease=ids[-1]))
        lock = page.get_by_role("rowheader", name="late")
        advance_until(page, lock)
        api(rpc.DeleteRangeRequest(key=key))
        advance_until(page, lock, "detached")
        see(page, "No active locks or elections.")


def test_lease_rows_follow_the_server_and_keep_their_expanded_keys(open_tab, api, db):
    with leases(api, 1) as [old]:
        put_many(api, [b"old/%x" % old, *(b"old%d" % each for each in range(7))], old)
        page = open_tab("#/leases")
        click(page, "and 3 more")
        with leases(api, 1) as [new]:
            api(rpc.PutRequest(key=b"new/%x" % new, lease=new))
            row = page.get_by_role("rowheader", name=f"{new:x}")
            advance_until(page, row)
        advance_until(page, row, "detached")
        assert page.get_by_role("link", name="old6").is_visible()
        db.put("added", "", lease=old)
        page.get_by_role("button", name="Revoke").click()
        see(page, "Its 9 keys are deleted with it.")


def test_more_live_tabs_than_connections_lose_no_event_and_block_no_page(open_tab, db):
    tabs = []
    for number in range(7):
        tabs.append(open_tab("#/live?in=tabs%2F"))
        see(tabs[-1], "No events yet")
        while not tabs[-1].locator(".events a").count():  # until its watch has begun
            db.put(f"tabs/opened{number}", "")
    for tab in tabs[:3]:
        see(tab, "Suspended")
    db.put("tabs/meanwhile", "its value")
    see(open_tab("#/keys?key=tabs%2Fmeanwhile"), "its value")
    click(tabs[0], "Watch here")
    see(tabs[0], "tabs/meanwhile")
    see(tabs[3], "Suspended")
    for tab in tabs[3:]:
        tab.close()
    for tab in tabs[:3]:
        see(tab, "tabs/meanwhile")
        assert tab.get_by_text("tabs/meanwhile").count() == 1 and not tab.get_by_text("Suspended").count()


def test_reload_and_back_restore_the_format_and_the_history(open_tab, db):
    db.put("view/a", '{"a": 1}')
    db.put("view/b", "plain")
    page = open_tab("#/keys?in=view%2F&key=view%2Fa")
    page.get_by_label("Show as").select_option("Hex")
    click(page, "History")

    def check_view():
        page.locator("pre.hex").wait_for()
        see(page, "The key was created here.")

    page.reload()
    check_view()
    page.get_by_role("link", name="b", exact=True).click()
    page.locator(".details pre", has_text="plain").wait_for()
    assert "as=" not in page.url and "history=" not in page.url
    page.go_back()
    check_view()
    page.evaluate("location.hash = '#/keys?key=view%2Fb&as=YAML'")
    page.locator(".details pre", has_text="plain").wait_for()
    assert page.get_by_label("Show as").input_value() == "Text"


def test_conflict_keeps_the_new_lease_and_history_shows_a_deletion(open_tab, api, db):
    db.put("edited", "earlier life")
    db.delete("edited")
    db.put("edited", "first")
    page = open_tab("#/keys?key=edited")
    click(page, "Edit")
    page.get_by_label("New value").fill("mine")
    with leases(api, 1) as [lease]:
        db.put("edited", "theirs", lease=lease)
        page.get_by_role("button", name="Save").dblclick()
        page.locator(".added", has_text="theirs").wait_for()
        assert db.get("edited").value == b"theirs"
        click(page, "Overwrite")
        see(page, "Version3")
        assert (db.get("edited").value, db.get("edited").lease) == (b"mine", lease)
        click(page, "History")
        click(page, "Look for an earlier deletion")
        see(page, "earlier life")
