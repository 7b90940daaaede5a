"""The console writes to no other keyspace, shows no old value as the last, and gives no deleted user more access."""

import json

import pytest

from tests.console.actions import click, see
from tests.console.chromium import TIMEOUT_MS, needs_chromium
from tests.console.command import running_console
from tests.kvorum.ctl.in_process import ctl
from tests.servers import start_kvorum

pytestmark = [pytest.mark.live, pytest.mark.full, needs_chromium]


@pytest.fixture(scope="module")
def member():
    with start_kvorum() as member:
        for name in ("alpha", "beta"):
            run(member, f"keyspace create {name}")
            run(member, f"--keyspace={name} put k of-{name}")
        for scope in ("", "--keyspace=alpha"):
            for line in (
                "role add agent",
                "role add own",
                "user add agent-* --pattern",
                "user grant-role agent-* agent",
            ):
                run(member, f"{scope} {line}")
        yield member


@pytest.fixture
def page(browser):
    with browser.new_context() as window:
        window.set_default_timeout(TIMEOUT_MS)
        page, errors = window.new_page(), []
        page.on("pageerror", lambda error: errors.append(str(error)))
        yield page
        assert not errors


def run(server, line):
    result = ctl(server, line)
    assert result.status == 0, result.errors
    return result.out


def test_draft_and_url_stay_with_their_keyspace_across_runs_of_the_command(member, page):
    def open_key(console):
        page.goto(console.url)
        page.locator(".keys").get_by_role("link", name="k", exact=True).click()

    with running_console(member, "--keyspace=alpha") as first:
        open_key(first)
        click(page, "Edit")
        page.get_by_label("New value").fill("for alpha")
    with running_console(member, "--keyspace=beta", port=first.port) as console:
        open_key(console)
        see(page, "of-beta")
        click(page, "History")
        assert not page.get_by_label("New value").count()
    with running_console(member, "--keyspace=alpha", port=first.port) as console:
        open_key(console)
        assert page.get_by_label("New value").input_value() == "for alpha"
        click(page, "Cancel")
        page.evaluate("history.go(-2)")  # to beta's key
        page.wait_for_url(f"{console.origin}/console/")


def without_refreshes(route):
    """A refresh could notice that the key exists for a moment, and would start over."""
    route.abort() if "keys_only" in route.request.post_data else route.continue_()


def test_history_says_how_far_it_has_searched_and_shows_a_later_deletion(member, page):
    """A deletion that the server finds late arrives in the same way as a new one."""
    with member.client() as db:
        db.put("twice", "older value")
        db.delete("twice")
        revision = db.put("other", "").revision
        page.goto(f"http://{member.address}/console/#/keys?key=twice&history=1")
        see(page, "older value")
        see(page, f"The search has reached revision {revision - 1} of {revision}")
        page.route("**/kv/range", without_refreshes)
        db.put("twice", "newer value")
        db.delete("twice")
        see(page, "newer value")
        assert not page.get_by_text("older value").count()


@pytest.mark.parametrize(
    ("how", "keyspace", "choice", "remains", "is_revoked"),
    [
        ("member", "", "Revoke the name, and delete the user", False, True),
        ("command", "", "Revoke the name, and delete the user", False, True),
        ("member", "", "Delete it, and let the pattern apply", False, False),
        ("member", "alpha", "Keep it, and revoke its roles", True, False),
        ("command", "alpha", "Delete it, and let the pattern apply", False, False),
    ],
)
def test_deleting_a_user_beside_a_pattern_asks(member, page, how, keyspace, choice, remains, is_revoked):
    name, scope = f"agent-{how}-{keyspace}-{choice[0]}", keyspace and f"--keyspace={keyspace}"
    run(member, f"{scope} user add {name} --no-password")
    run(member, f"{scope} user grant-role {name} own")
    with running_console(member, scope) as console:
        page.goto(console.url if how == "command" else f"http://{member.address}/console/?keyspace={keyspace}")
        page.locator("#tabs").get_by_role("link", name="Users").click()
        page.locator("article", has_text=name).get_by_role("button", name="Delete").click()
        see(page, "The pattern agent-* then admits its certificates, with these roles: agent.")
        page.get_by_label("Action").select_option(choice)
        click(page, "Continue")
        page.locator("dialog").wait_for(state="detached")
    assert ctl(member, f"{scope} user get {name}").out == (f"User: {name}\nRoles:\n" if remains else "")
    revoked = json.loads(run(member, "certificate list -w json"))["revoked_certificates"]
    assert (name in [entry["name"] for entry in revoked]) == is_revoked
