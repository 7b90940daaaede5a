"""The console writes only to the keyspace that it shows, and overwrites only changes that it has shown."""

import json
import subprocess

import pytest

from tests.auth import enable_auth
from tests.commands import kvorumctl_command
from tests.console.chromium import TIMEOUT_MS, needs_chromium
from tests.console.command import running_console
from tests.keyspaces import create_keyspace
from tests.servers import start_kvorum
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.full, needs_chromium]


@pytest.fixture(scope="module")
def member():
    with start_kvorum() as member:
        create_keyspace(member, "shop")
        yield member


@pytest.fixture(scope="module")
def default(member):
    with member.client() as db:
        yield db


@pytest.fixture(scope="module")
def shop(member):
    with member.client(keyspace="shop") as db:
        yield db


@pytest.fixture
def page(browser):
    with browser.new_context() as window:
        window.set_default_timeout(TIMEOUT_MS)
        page, errors = window.new_page(), []
        page.on("pageerror", lambda error: errors.append(str(error)))
        yield page
        assert not errors


@pytest.fixture(params=["member", "kvorumctl"])
def in_shop(request, page, member, default, shop):
    """A tab that has switched into the keyspace. Both keyspaces have the key `mode`."""
    default.put("mode", "of default")
    shop.put("mode", "of shop")
    with running_console(member) as console:
        page.goto(console.url if request.param == "kvorumctl" else f"http://{member.address}/console/")
        page.get_by_role("link", name="Keyspaces").click()
        click(page, "shop")
        page.get_by_role("link", name="mode").wait_for()
        yield page


def click(page, name):
    page.get_by_role("button", name=name, exact=True).click()


def begin_edit(page, member, key):
    page.goto(f"http://{member.address}/console/#/keys?key={key}")
    click(page, "Edit")
    page.get_by_label("New value").fill("mine")


def test_back_after_leaving_a_keyspace_edits_that_keyspace(in_shop, default, shop):
    page = in_shop
    page.get_by_role("link", name="mode").click()
    click(page, "Leave")
    page.get_by_role("heading", name="Keyspaces").wait_for()
    page.go_back()
    click(page, "Edit")
    page.get_by_label("New value").fill("edited")
    click(page, "Save")
    page.get_by_text("Saved at revision").wait_for()
    assert (default.get("mode").value, shop.get("mode").value) == (b"of default", b"edited")
    assert "Keyspace shop" in page.locator("#scope").inner_text()


def test_back_to_a_key_of_the_default_keyspace_leaves_the_keyspace(in_shop):
    page = in_shop
    click(page, "Leave")
    page.get_by_role("heading", name="Keyspaces").wait_for()
    page.get_by_role("link", name="Keys", exact=True).click()
    page.get_by_role("link", name="mode").click()
    page.get_by_role("link", name="Keyspaces").click()
    click(page, "shop")
    page.get_by_role("link", name="mode").wait_for()
    page.evaluate("history.go(-2)")
    assert page.locator(".details pre").inner_text() == "of default"


def test_back_closes_the_dialog_of_the_view_that_was_left(in_shop):
    page = in_shop
    page.get_by_role("link", name="Leases").click()
    page.get_by_role("link", name="Keys", exact=True).click()
    for heading in ("Leases", "Keyspaces"):
        click(page, "New key")
        page.get_by_role("dialog").wait_for()
        page.go_back()
        page.locator("h1", has_text=heading).wait_for()
        assert not page.locator("dialog").count()
        if heading == "Leases":
            page.go_back()


def test_url_opens_its_keyspace_in_another_tab_and_never_falls_back_to_the_default(page, member, default, shop):
    default.put("mode", "of default")
    shop.put("mode", "of shop")
    page.goto(f"http://{member.address}/console/?keyspace=shop#/keys?key=mode")
    assert page.locator(".details pre").inner_text() == "of shop"
    page.goto(f"http://{member.address}/console/?keyspace=missing#/keys?key=mode")
    page.get_by_text("no active keyspace missing").wait_for()
    with running_console(member, "--keyspace=shop") as console:
        page.goto(console.url.replace("#", "?keyspace=other#"))
        page.get_by_text("cannot switch to the keyspace other").wait_for()


@pytest.mark.parametrize("served_by", ["member", "kvorumctl", "kvorumctl --keyspace"])
def test_edit_never_reaches_a_recreated_keyspace_and_asks_for_a_reload(page, served_by):
    def create_tenant(value):
        create_keyspace(member, "shop")
        with member.client(keyspace="shop") as db:
            db.put("mode", value)

    with start_kvorum() as member:
        create_tenant("old tenant")
        with running_console(member, "--keyspace=shop" if "--keyspace" in served_by else "") as console:
            urls = {
                "member": f"http://{member.address}/console/?keyspace=shop",
                "kvorumctl": console.url.replace("#", "?keyspace=shop#"),
            }
            page.goto(urls.get(served_by, console.url))
            page.get_by_role("link", name="mode").click()
            click(page, "Edit")
            page.get_by_label("New value").fill("mine")
            subprocess.run(kvorumctl_command(member, "keyspace delete shop --yes"), check=True, timeout=DEADLINE_S)
            create_tenant("new tenant")
            click(page, "Save")
            page.locator("#messages").get_by_text("reload the page").wait_for()
            assert page.get_by_label("New value").input_value() == "mine"
            page.get_by_role("link", name="Leases").click()
            page.locator("main").get_by_text("reload the page").first.wait_for()
            page.reload()
            page.get_by_role("link", name="Keys", exact=True).click()
            page.get_by_role("link", name="mode").click()
            assert page.locator(".details pre").inner_text() == "new tenant"


def test_operator_with_an_invalid_token_logs_in_again_and_stays_in_the_keyspace(page):
    def log_in(password):
        page.get_by_label("User", exact=True).fill("root")
        page.get_by_label("Password").fill(password)
        click(page, "Log in")

    with start_kvorum() as member, member.client(keyspace="shop") as shop, member.client() as default:
        create_keyspace(member, "shop")
        shop.put("inside", "v")
        enable_auth(default, "secret")
        page.goto(f"http://{member.address}/console/?keyspace=shop#/keys")
        log_in("secret")
        page.get_by_role("link", name="inside").wait_for()
        page.evaluate("sessionStorage.setItem('kvorum-token', 'expired.1')")
        page.get_by_role("link", name="inside").click()
        log_in("secret")
        assert page.locator(".details pre").inner_text() == "v"


def test_password_change_reports_a_user_who_cannot_have_one(page, member, default):
    default.add_user("agent")
    page.goto(f"http://{member.address}/console/#/users")
    page.get_by_role("button", name="password").click()
    page.get_by_role("dialog").locator("input").fill("secret")
    page.keyboard.press("Enter")
    page.get_by_text("agent was created without a password").wait_for()


def test_only_a_single_click_on_overwrite_replaces_a_concurrent_change(page, member, default):
    default.put("clicks", "first")
    begin_edit(page, member, "clicks")
    default.put("clicks", "second")
    for _ in range(2):
        with page.expect_response("**/kv/range"):
            click(page, "Save")
        page.locator(".added", has_text="second").wait_for()
    default.put("clicks", "third")
    click(page, "Overwrite")
    page.locator(".added", has_text="third").wait_for()
    page.get_by_role("button", name="Overwrite").dispatch_event("click", {"detail": 2})
    with page.expect_response("**/kv/range"):
        click(page, "Save")
    assert default.get("clicks").value == b"third"
    click(page, "Overwrite")
    page.get_by_text("Saved at revision").wait_for()
    assert default.get("clicks").value == b"mine"


LONG = json.dumps({f"field{number}": "😀 unchanged" for number in range(8000)}, ensure_ascii=False)


@pytest.mark.parametrize(
    ("changed", "removed", "added"),
    [
        (LONG.replace('4000": "😀 unchanged', '4000": "😁 edited'), "😀 unchang", "😁 edit"),
        (LONG + " appended", "", " appended"),
        ("a new line\n" + LONG.replace("field7000", "other7000"), "field", "other"),
    ],
    ids=["middle", "end", "after a new line"],
)
def test_conflict_and_history_show_the_changed_region_of_a_long_line(page, member, default, changed, removed, added):
    default.delete("long")
    default.put("long", LONG)
    begin_edit(page, member, "long")
    default.put("long", changed)
    click(page, "Save")
    page.get_by_text("Nothing was saved").wait_for()
    in_conflict = page.locator(".difference").text_content()
    assert len(in_conflict) < 1000 and "unchanged characters …]" in in_conflict
    assert page.locator(".difference mark").all_text_contents() == [removed, added]
    click(page, "Reload")
    click(page, "Discard")
    page.get_by_label("New value").wait_for(state="detached")
    click(page, "History")
    newest = page.locator(".versions .difference").first
    assert newest.text_content() == in_conflict
    while (cuts := newest.locator(".removed .cut")).count():
        cuts.first.click()
    assert newest.locator(".removed").text_content() == f"- {LONG}\n"


def show_conflict(page, member, default, before, after):
    default.put("compared", before)
    begin_edit(page, member, "compared")
    default.put("compared", after)
    click(page, "Save")
    page.get_by_role("button", name="Overwrite").wait_for()


def changed_lines(page):
    return [line.rstrip("\n") for line in page.locator(".difference :is(.removed, .added)").all_text_contents()]


LINES = [f"line {number}" for number in range(2100)]


@pytest.mark.parametrize(
    ("before", "after", "shown"),
    [
        ("\n".join(LINES), "\n".join(["A", *LINES[1:-1], "B"]), ["- line 0", "+ A", "- line 2099", "+ B"]),
        ("a\nb\nc\nd", "b\nx\nc\ne\nf", ["- a", "+ x", "- d", "+ e", "+ f"]),
        ("a\nb\n", "a\r\nb\r\n", ["- a", "- b", "+ a⟨CR⟩", "+ b⟨CR⟩"]),
        ("abc", "\ufeffabc", ["- abc", "+ ⟨BOM⟩abc"]),
        ("a b", "a\u00a0b ", ["- a b", "+ a⟨U+00A0⟩b⟨space⟩"]),
        ("a" * 401, "a" * 401 + "\r", ["- [… 321 unchanged characters …]" + "a" * 80, "⟨CR⟩"]),
        ("a", b"\xff", ["a", "."]),
    ],
    ids=["far apart", "interleaved", "CRLF", "BOM", "spaces", "long line", "binary"],
)
def test_conflict_shows_every_change(page, member, default, before, after, shown):
    show_conflict(page, member, default, before, after)
    lines = changed_lines(page)
    assert [line[-len(end) :] for line, end in zip(lines, shown, strict=True)] == shown
    assert page.locator(".difference span").count() < 20


def test_conflict_shows_a_rewritten_value_in_batches(page, member, default):
    show_conflict(page, member, default, "\n".join(LINES), "\n".join(LINES).upper())
    assert len(changed_lines(page)) < 500
    while (cuts := page.locator(".difference .cut")).count():
        cuts.first.dispatch_event("click")
    assert changed_lines(page) == [f"- {line}" for line in LINES] + [f"+ {line.upper()}" for line in LINES]


@pytest.mark.parametrize("before", ["no lease", "a lease", "a lease that ends"])
@pytest.mark.parametrize("has_lease_after", [True, False])
def test_overwrite_keeps_the_current_lease(page, member, default, before, has_lease_after):
    with default.lease(ttl=600) as old, default.lease(ttl=600) as new:
        default.put("leased", "first", lease=None if before == "no lease" else old)
        begin_edit(page, member, "leased")
        default.put("leased", "first", lease=new if has_lease_after else None)
        expected = default.get("leased").lease
        if before == "a lease that ends":
            default.revoke_lease(old.id)
        click(page, "Save")
        click(page, "Overwrite")
        page.get_by_text("Saved at revision").wait_for()
        saved = default.get("leased")
        assert (saved.value, saved.lease) == (b"mine", expected)


def test_edit_keeps_its_lease_and_reports_when_it_has_ended(page, member, default):
    with default.lease(ttl=600) as lease:
        default.put("expiring", "first", lease=lease)
        begin_edit(page, member, "expiring")
        click(page, "Save")
        page.get_by_text("Version2").wait_for()
        assert default.get("expiring").lease == lease.id
        click(page, "Edit")
    click(page, "Save")
    page.get_by_text("it has no lease and never expires").wait_for()
    assert default.get("expiring") is None
    click(page, "Re-create")
    page.get_by_text("Version1").wait_for()
    assert not default.get("expiring").lease
