"""An operator's urgent jobs in a real Chromium: check a rollout, find a key, and get back its value."""

import json

import pytest

from kvorum import EtcdError
from kvorum.client.api import USER_ADD, USER_CHANGE_PASSWORD
from kvorum.client.operator_api import CREATE
from kvorum.client.recipes.rollout import Report, Versions, digest_of, encode_report, report_key
from kvorum.pb.operator_pb2 import CreateRequest
from kvorum.pb.rpc_pb2 import AuthUserAddRequest, AuthUserChangePasswordRequest, LeaseGrantRequest, LeaseLeasesRequest
from loadtest.harness.launcher import packaged_etcd
from tests.auth import enable_auth
from tests.calls import Api
from tests.commands import kvorumctl_command, output
from tests.console.actions import click, put_many, see
from tests.console.chromium import TIMEOUT_MS, needs_chromium
from tests.console.command import running_console
from tests.keyspaces import create_keyspace
from tests.servers import start_etcd, start_in_process
from tests.waiting import wait_for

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


def test_deleted_value_is_found_seen_whole_copied_and_restored(page, db):
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    fields = {f"field{number}": number for number in range(30)}
    first = json.dumps(fields, indent=1)
    last = json.dumps(fields | {"field15": "changed"}, indent=1)
    for value in (first, last):
        db.put("app/Settings.json", value)
    db.put("app/other", "v")
    db.delete("app/Settings.json")
    db.delete("app/other")
    page.goto("#/keys")
    page.get_by_label("Name contains").fill("settings")
    click(page, "Show")
    see(page, "These were deleted in revisions 1 to 6.")
    assert page.locator(".deleted-keys a").all_inner_texts() == ["app/Settings.json"]
    page.locator(".deleted-keys a").click()
    version = page.locator(".versions li").filter(has_text="version 2")
    version.get_by_role("button", name="Whole value").click()
    assert version.locator("pre").text_content() == last
    version.get_by_role("button", name="Copy").click()
    see(page, "Copied.")
    assert page.evaluate("navigator.clipboard.readText()") == last
    version.get_by_role("button", name="Restore").click()
    page.get_by_role("dialog").get_by_role("button", name="Restore").click()
    see(page, "1 of 1 keys match")
    assert db.get("app/Settings.json").text == last


def test_search_for_deleted_keys_does_not_take_silence_for_the_end_of_the_history(page, db):
    db.put("late", "v")
    db.delete("late")
    held = []
    page.clock.install()
    page.route("**/query/deletions?*", lambda route: held.append(route), times=1)
    with page.expect_request("**/query/deletions?*"):
        page.goto("#/keys?has=late")
    wait_for(lambda: page.title() and held)  # Playwright runs handlers only during its own calls.
    page.clock.fast_forward("05:00")
    see(page, "Searching the history")
    held[0].continue_()
    see(page, "These were deleted in revisions 1 to 3.")
    page.get_by_label("Name contains").fill("other")
    click(page, "Show")
    see(page, "None was deleted in revisions 1 to 3.")


def test_search_for_deleted_keys_stays_incomplete_at_an_etcd_whose_progress_is_premature(page):
    with packaged_etcd(), start_etcd() as etcd, etcd.client() as db, running_console(etcd) as console:
        db.put("gone", "v")
        db.delete("gone")
        db.put("other", "v")
        page.goto(console.url)
        page.get_by_role("link", name="Keys", exact=True).click()
        click(page, "Recently deleted")
        see(page, "gone deleted at revision 3")
        see(page, "deletions may be missing")
        page.goto("about:blank")


def test_restore_keeps_the_lease_and_overwrites_no_change_that_it_has_not_shown(page, db):
    def begin_restore():
        page.locator(".versions li").filter(has_text="version 1").get_by_role("button", name="Restore").click()
        see(page, "It keeps its current lease")
        return page.get_by_role("dialog").get_by_role("button", name="Restore")

    with db.lease(ttl=600) as lease:
        db.put("k", b"\xff\x00")
        db.put("k", "bad", lease=lease)
        page.goto("#/keys?key=k&history=1")
        confirm = begin_restore()
        db.put("k", "meanwhile", lease=lease)
        confirm.click()
        see(page, "Nothing was restored")
        assert db.get("k").text == "meanwhile"
        begin_restore().click()
        see(page, "Restored at revision")
        assert (db.get("k").value, db.get("k").lease) == (b"\xff\x00", lease.id)


def test_tree_names_whole_keys_and_back_keeps_the_loaded_pages(page, member, db):
    with Api(member.address) as api:
        put_many(api, [b"fleet/node-%03d" % number for number in range(150)] + [b"fleet/node-000 "])
    page.goto("#/keys?in=fleet/node-")
    click(page, "More")
    page.get_by_role("link", name="node-149", exact=True).wait_for()
    page.get_by_role("link", name="Leases").click()
    see(page, "No active locks")
    page.go_back()
    page.get_by_role("link", name="node-149", exact=True).wait_for()
    assert page.locator(".keys a").all_inner_texts()[:2] == ["node-000", "node-000\\x20"]


def test_lease_is_found_by_its_printed_id_and_its_lock_waits_for_a_plain_key(page, member, db):
    with Api(member.address) as api:
        api(LeaseGrantRequest(ID=0xABC, TTL=600))
    db.put("app/config", "v")
    db.put("app/abc", "", lease=0xABC)
    page.goto("#/leases")
    see(page, "No holder. It waits for the older key app/config")
    page.get_by_label("Lease ID").fill("0000000000000abc")
    click(page, "Find")
    page.locator("tr.chosen").get_by_text("0000000000000abc").wait_for()
    page.get_by_label("Lease ID").fill("abd")
    click(page, "Find")
    see(page, "The lease 0000000000000abd does not exist")


def test_live_resumes_after_a_visit_to_a_key_and_keeps_its_form_for_a_bad_prefix(page, db):
    with page.expect_response("**/v3/watch"):
        page.goto("#/live")
    db.put("first", "v")
    page.get_by_role("link", name="first").click()
    page.get_by_role("heading", name="first").wait_for()
    db.put("second", "v")
    page.go_back()
    page.locator(".events").get_by_role("link", name="second").wait_for()
    assert page.locator(".events a").all_inner_texts() == ["second", "first"]
    assert page.locator(".when").first.inner_text().startswith("received ")
    page.get_by_label("Prefix").fill("a\\q")
    click(page, "Watch")
    see(page, "is not a valid escape")
    assert page.get_by_label("Prefix").input_value() == "a\\q"


def test_keys_recover_from_an_outage_and_a_save_whose_response_is_lost_can_be_repeated(page, db):
    def lose_response(route):
        route.fetch()
        route.abort()

    db.put("k", "old")
    page.route("**/kv/range", lambda route: route.abort())
    page.goto("#/keys?key=k")
    see(page, "The server is not responding")
    page.unroute("**/kv/range")
    click(page, "Edit")
    page.get_by_label("New value").fill("new")
    page.route("**/kv/txn", lose_response, times=1)
    click(page, "Save")
    see(page, "The server is not responding")
    click(page, "Save")
    see(page, "The key already has this value")
    assert (db.get("k").text, db.get("k").version) == ("new", 2)


def test_rejected_new_key_leaves_no_lease(page, member):
    page.route("**/kv/txn", lambda route: route.fulfill(status=403, json={"code": 7, "message": "permission denied"}))
    page.goto("#/keys")
    click(page, "New key")
    page.get_by_label("Key", exact=True).fill("k")
    page.get_by_label("TTL").fill("600")
    click(page, "Create")
    see(page, "permission denied")
    with Api(member.address) as api:
        assert not api(LeaseLeasesRequest()).leases


@pytest.mark.parametrize("keyspace", ["", "shop"])
def test_users_are_read_a_page_at_a_time_with_patterns_and_revoked_names_marked(page, member, keyspace):
    def run(line):
        output(kvorumctl_command(member, f"--keyspace={keyspace} {line}" if keyspace else line))

    create_keyspace(member, "shop")
    for line in ("user add web-* --no-password", "user add web-a-* --pattern", "user add web-a-1 --no-password"):
        run(line)
    run("user delete web-a-1 --revoke-name")
    run("user add web-a-1 --no-password")
    with member.client(keyspace=keyspace or None) as db:
        for number in range(60):
            db.call(USER_ADD, AuthUserAddRequest(name=f"u{number}", options={"no_password": True}))
    calls = []
    page.on("request", lambda request: calls.append(request.url))
    page.goto(f"?keyspace={keyspace}#/users")
    see(page, "Showing 50 of 63")
    assert sum(url.endswith("/user/get") for url in calls) == 50
    page.get_by_label("Search").fill("WEB")
    page.keyboard.press("Enter")
    see(page, "Showing 3 of 63")
    marks = [card.locator(".state").all_inner_texts() for card in page.locator(".card").all()]
    assert (marks, page.locator("#revoked").inner_text()) == ([[], ["pattern"], ["revoked"]], "web-a-1")


def test_command_whose_password_has_changed_says_so_instead_of_judging_the_members(page, member, db):
    enable_auth(db, "first")
    with running_console(member, "--user=root:first") as console:
        page.goto(console.url)
        see(page, "1 of 1 voters are healthy")
        with member.client(user="root", password="first") as root:
            root.call(USER_CHANGE_PASSWORD, AuthUserChangePasswordRequest(name="root", password="second"))
        see(page, "The login of kvorumctl console was rejected")
        assert not page.get_by_text("voters are healthy").count()
        page.goto("about:blank")


def test_keyspaces_beyond_the_first_page_are_reachable_and_a_refresh_keeps_the_focus(page, member):
    with member.client() as db:
        for number in range(201):
            db.call(CREATE, CreateRequest(name=f"k{number}", nonce=1, lineage=1))
    page.goto("#/catalog")
    click(page, "More")
    page.get_by_role("button", name="k200").focus()
    row = page.get_by_role("button", name="k200").element_handle()
    page.wait_for_function("row => !row.isConnected", arg=row)
    assert page.evaluate("document.activeElement.textContent") == "k200"


def test_cluster_page_names_a_full_keyspace_and_links_to_it(page, member):
    create_keyspace(member, "roomy")
    output(kvorumctl_command(member, "keyspace create crowded --quota=1MiB"))
    with member.client(keyspace="crowded") as db, pytest.raises(EtcdError, match="space exceeded"):
        for number in range(100):
            db.put(f"k{number}", b"x" * 100_000)
    page.goto("#/cluster")
    page.get_by_role("link", name="crowded", exact=True).click()
    see(page, "Showing 1 of 2")
