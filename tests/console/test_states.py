"""A page shows what the server has or says that it cannot, marks what it cuts off, and keeps typed text."""

import json

import pytest

from kvorum.pb import rpc_pb2 as rpc
from loadtest.harness.cluster import running_cluster
from loadtest.harness.launcher import Kind, wait_until
from loadtest.harness.replicas import running_replica
from tests.calls import Api
from tests.console.actions import click, put_many, see
from tests.console.chromium import TIMEOUT_MS, needs_chromium
from tests.console.command import running_console
from tests.servers import start_kvorum, start_proxy

pytestmark = [pytest.mark.live, pytest.mark.full, needs_chromium]


@pytest.fixture(scope="module")
def member():
    with start_kvorum() as member:
        yield member


@pytest.fixture
def api(member):
    with Api(member.address) as api:
        yield api


@pytest.fixture
def db(member):
    with member.client() as db:
        yield db


@pytest.fixture
def page(browser, member):
    with browser.new_context(base_url=f"http://{member.address}/console/") as window:
        window.set_default_timeout(TIMEOUT_MS)
        page, errors = window.new_page(), []
        page.on("pageerror", lambda error: errors.append(str(error)))
        yield page
        assert not errors


def open_live(page, prefix):
    with page.expect_response("**/v3/watch"):
        page.goto(f"#/live?in={prefix}")


def test_lock_is_found_among_thousands_of_leases_or_the_search_is_described(page):
    with start_kvorum() as member, Api(member.address) as api:
        for lease in range(1, 2001):
            api(rpc.LeaseGrantRequest(ID=lease, TTL=600))
        last = api(rpc.LeaseLeasesRequest()).leases[-1].ID
        api(rpc.PutRequest(key=b"lock/%x" % last, lease=last))
        page.goto(f"http://{member.address}/console/#/leases")
        page.get_by_role("rowheader", name="lock").wait_for()
        put_many(api, [b"key/%d.txt" % number for number in range(10_100)])
        click(page, "Refresh")
        see(page, "only 100 of 2 000 leases and the first 10 000 keys were searched")
        assert not page.get_by_text("No active locks").count()
        click(page, "Search more keys")
        page.get_by_role("rowheader", name="lock").wait_for()


def test_revoking_a_lease_shows_the_next_holder(page, api):
    first, second = (api(rpc.LeaseGrantRequest(TTL=600)).ID for _ in range(2))
    for lease in (first, second):
        api(rpc.PutRequest(key=b"turn/%x" % lease, lease=lease))
    page.goto("#/leases")
    page.get_by_role("link", name=f"{first:016x}", exact=True).wait_for()
    page.get_by_role("row").filter(has_text=f"turn/{first:x}").get_by_role("button", name="Revoke").click()
    page.get_by_role("dialog").get_by_role("button", name="Revoke").click()
    page.get_by_role("link", name=f"{first:016x}", exact=True).wait_for(state="detached")
    api(rpc.LeaseRevokeRequest(ID=second))
    see(page, "No active locks or elections.")


def test_every_key_of_a_lease_is_reachable(page, api):
    put_many(api, [b"leased/%04d.txt" % number for number in range(2000)], api(rpc.LeaseGrantRequest(TTL=600)).ID)
    page.goto("#/leases")
    page.locator("button", has_text="995 more").click()
    page.locator("button", has_text="and 995 more").click()
    assert page.locator("td a", has_text="leased/").count() == 2000


def test_gap_in_live_stays_marked_behind_later_events_and_a_search(page, api):
    held = []
    page.route("**/v3/watch", lambda route: held.append(route), times=1)
    with page.expect_request("**/v3/watch"):
        page.goto("#/live?in=gap/")
    wait_until(lambda: page.title() and held, "the watch")  # Playwright runs handlers only during its own calls.
    start = json.loads(held[0].request.post_data)["create_request"]["start_revision"]
    put_many(api, [b"gap/%d" % number for number in range(300)])
    api(rpc.CompactionRequest(revision=api(rpc.PutRequest(key=b"other")).header.revision))
    put_many(api, [b"gap/later%d" % number for number in range(400)])
    held[0].continue_()
    see(page, "400 events")
    gap = page.locator(".events li", has_text=f"Events may have been missed: revisions {start} to {start + 2}")
    assert gap.count() == 1
    click(page, "Show older events")
    page.get_by_text("gap/later0", exact=True).wait_for()
    page.get_by_label("Search").fill("later399")
    page.locator(".events li").nth(2).wait_for(state="detached")
    assert gap.count() == 1 and page.url.endswith("search=later399")


def test_live_cuts_text_at_a_character_and_expands_it(page, db):
    open_live(page, "long/")
    db.put("long/text", text := "a" + "ж😀" * 5000 + "end")
    assert page.locator(".events code bdi").text_content() == text[:200]
    page.locator(".events code button").click()
    assert page.locator(".events code").text_content() == text


def test_live_says_when_it_is_disconnected(page):
    with start_kvorum() as member, running_console(member) as console:
        page.goto(console.url)
        with page.expect_response("**/v3/watch"):
            page.get_by_role("link", name="Live").click()
        member.kill()
        see(page, "Disconnected")
        member.start()
        page.get_by_text("Disconnected").wait_for(state="detached")


def test_cluster_page_counts_no_voter_as_healthy_while_its_response_is_overdue(page):
    with start_kvorum() as member, running_console(member, "--command-timeout=10m") as console:
        page.goto(console.url)
        see(page, "1 of 1 voters are healthy")
        member.kill()
        see(page, "Waiting for a response")
        assert "voters are healthy" not in page.locator("main").inner_text()
        assert page.locator(".state").all_inner_texts() == ["unknown"]
        member.start()
        see(page, "1 of 1 voters are healthy")


def test_usage_names_a_lost_quorum_and_recovers(page, tmp_path):
    (path := tmp_path / "tenants.yaml").write_text("tenants: [{name: a, namespace: a/, authorities: [127.0.0.1]}]")
    with (
        running_cluster(Kind.KVORUM) as cluster,
        start_proxy([cluster.members[0].address], {"namespaces-file": str(path)}) as proxy,
        running_console(proxy, "--command-timeout=2s") as console,
    ):
        for member in cluster.members[1:]:
            member.kill()
        page.goto(console.url)
        text = page.locator("main .alarm").first.inner_text()
        assert ("no quorum" in text or "no leader" in text) and "--user" not in page.locator("main").inner_text()
        cluster.members[1].start()
        with cluster.members[0].client() as db:
            db.get("quorum")
        click(page, "Try again")
        see(page, "Usage of a")


def test_tab_of_an_ended_command_says_how_to_go_on(page, member):
    with running_console(member) as console:
        page.goto(console.url)
        page.locator(".state.lead").wait_for()
    page.get_by_role("link", name="Leases").click()
    see(page, "open the URL that it prints")


def test_list_and_selected_key_follow_deletion_and_creation(page, api, db):
    put_many(api, [b"list/%04d" % number for number in range(2000)])
    page.goto("#/keys?in=list%2F&key=list%2F0000")
    click(page, "More")
    see(page, "0199")
    click(page, "Delete")
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    see(page, "1 999 keys")
    see(page, "This key does not exist.")
    assert page.locator(".keys a").all_inner_texts() == [f"{number:04}" for number in range(1, 201)]
    db.put("list/0000", "again")
    see(page, "again")
    db.delete("list/0001")
    page.locator(".keys a", has_text="0001").wait_for(state="detached")


def test_seven_tabs_each_show_a_key(page, db):
    db.put("tabs", "shared value")
    for _ in range(7):
        tab = page.context.new_page()
        tab.goto("#/keys?in=tabs&key=tabs")
        assert tab.locator(".details pre").inner_text() == "shared value"


def test_new_key_keeps_its_input_after_an_error_and_after_back(page, db):
    db.put("taken", "v")
    page.goto("#/live")
    page.get_by_role("link", name="Keys", exact=True).click()
    click(page, "New key")
    page.get_by_label("Value", exact=True).fill("typed")
    for key, error in (("taken", "already exists"), ("\\q", "not a valid escape")):
        page.get_by_label("Key", exact=True).fill(key)
        click(page, "Create")
        see(page.get_by_role("dialog"), error)
    page.go_back()
    page.get_by_role("link", name="Keys", exact=True).click()
    click(page, "New key")
    assert page.get_by_label("Value", exact=True).input_value() == "typed"


def test_edit_outlasts_other_views_and_reload_asks(page, db):
    db.put("draft", "first")
    page.goto("#/keys?in=draft&key=draft")
    click(page, "Edit")
    page.get_by_label("New value").fill("typed")
    assert page.get_by_label("Show as").is_disabled()
    db.put("draft", "second")
    click(page, "Reload")
    page.get_by_role("dialog").get_by_role("button", name="Cancel").click()
    page.get_by_role("link", name="Live").click()
    see(page, "No events yet")
    page.go_back()
    assert page.get_by_label("New value").input_value() == "typed"
    click(page, "Save")
    see(page, "Nothing was saved")


def test_binary_value_is_created_and_edited(page, db):
    page.goto("#/keys?in=binary")
    click(page, "New key")
    page.get_by_label("Encoding").select_option("Hex")
    page.get_by_label("Value", exact=True).fill("00 f")
    click(page, "Create")
    see(page, "not valid hex")
    page.get_by_label("Value", exact=True).fill("00 ff")
    click(page, "Create")
    click(page, "Edit")
    assert db.get("binary").value == b"\0\xff"
    page.get_by_label("Edit as").select_option("Text")
    see(page, "cannot be edited as text")
    page.get_by_label("Edit as").select_option("Base64")
    assert page.get_by_label("New value").input_value() == "AP8="
    page.get_by_label("New value").fill("AP4B")
    click(page, "Save")
    see(page, "Saved at revision")
    assert db.get("binary").value == b"\0\xfe\x01"


@pytest.mark.parametrize(("search", "listed"), [("dots/a..b/c", "dots/a..b/c"), ("dots/a..b/", "c")])
def test_search_finds_a_full_key_and_a_prefix_with_dots(page, db, search, listed):
    db.put("dots/a..b/c", "v")
    page.goto("#/keys?in=none")
    page.get_by_label("Prefix or range").fill(search)
    click(page, "Show")
    assert page.locator(".keys a").inner_text() == listed


def test_history_shows_deletions_and_says_where_it_ends(page, db):
    for value in ("first life", "second life"):
        db.put("reborn", value)
        db.delete("reborn")
    page.goto("#/keys?in=reborn&key=reborn")
    click(page, "History")
    for text in ("second life", "first life"):
        see(page, text)
        click(page, "Look for an earlier deletion")
    see(page, "The history ends here")
    assert ["deleted" in text for text in page.locator(".versions li").all_inner_texts()] == [True, False] * 2


def test_time_for_which_a_lock_is_held_advances(page, api):
    lease = api(rpc.LeaseGrantRequest(TTL=600)).ID
    api(rpc.PutRequest(key=b"aging/%x" % lease, lease=lease))
    page.clock.install()
    page.goto("#/leases")
    held = page.get_by_role("row").filter(has_text="aging").get_by_title("since revision")
    held.wait_for()
    page.clock.fast_forward("20:00")
    held.filter(has_text="20 min").wait_for()
    api(rpc.LeaseRevokeRequest(ID=lease))


@pytest.mark.parametrize(
    ("view", "field", "order"),
    [("catalog", "Filter", "size"), ("clients", "User", "lag"), ("clients", "Watched key", "ping")],
)
def test_reload_restores_a_filter_and_the_order(page, view, field, order):
    page.goto(f"#/{view}")
    page.get_by_label(field, exact=True).fill("a?b&c")
    page.get_by_label("Order").select_option(order)
    page.reload()
    assert [page.get_by_label(name, exact=True).input_value() for name in (field, "Order")] == ["a?b&c", order]


def test_command_at_a_standby_says_why_it_shows_no_data(page):
    with (
        running_cluster(Kind.KVORUM, 1) as cluster,
        running_replica(cluster) as replica,
        running_console(replica.members[0], "--command-timeout=2s") as console,
    ):
        page.goto(console.url)
        see(page, "This cluster is a replica.")
        for name in ("Keys", "Live", "Leases", "Users"):
            page.get_by_role("link", name=name, exact=True).click()
            page.get_by_role("heading", level=1, name=name).wait_for()
            see(page, "This page works only on the active cluster.")
