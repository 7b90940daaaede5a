"""The pages of `kvorumctl console` in a real Chromium that has no certificate and trusts no CA of the cluster."""

import socket
import socketserver
import threading
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from types import SimpleNamespace

import pytest

from kvorum import Client
from tests.commands import kvorumctl_command, output
from tests.console.chromium import TIMEOUT_MS, needs_chromium
from tests.console.command import running_console
from tests.identities.site import Site, watching
from tests.servers import start_etcd, start_gateway, start_in_process, start_in_process_proxy

pytestmark = [pytest.mark.live, pytest.mark.full, needs_chromium]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("console")) as site:
        site.start_cluster(size=3)
        site.add_agents()
        for line in ("user add admin:secret", "user grant-role admin root", "put /agents/agent-9/own 1"):
            site.ctl(line)
        for name in ("shop", "bank"):
            site.ctl(f"keyspace create {name} --requests-per-second=500")
            site.ctl(f"--keyspace={name} put {name}-key 1")
            site.issue(f"{name}-app", f"--tenant {name}")
        for user in ("root", "bank-app"):
            site.ctl(f"--keyspace=bank user add {user}:inner")
        for line in (
            *("user grant-role root root", "role add app", "role grant-permission app readwrite '' --prefix"),
            *("user grant-role bank-app app", "auth enable"),
        ):
            site.ctl(f"--keyspace=bank {line}")
        site.issue("agent-9")
        site.issue("nameless", "--no-common-name")
        site.proxy = site.start_proxy()
        yield site


@pytest.fixture
def page(browser):
    with browser.new_context() as window:
        window.set_default_timeout(TIMEOUT_MS)
        page, errors = window.new_page(), []
        page.on("pageerror", lambda error: errors.append(str(error)))
        yield page
        assert not errors and not window.cookies()
        assert not page.get_by_role("button", name="Log ").count()


def visit(page, tab, text):
    page.locator("#tabs").get_by_role("link", name=tab, exact=True).click()
    page.locator("main").get_by_text(text).first.wait_for()


def check_live(page, db, key):
    with page.expect_response("**/v3/watch"):
        visit(page, "Live", "No events yet")
    db.put(key, "1")
    page.get_by_role("link", name=key).wait_for()


@contextmanager
def serving(handler):
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def test_root_certificate_shows_every_page(site, page):
    db = site.client(site.members[0], site.tls("root"))
    with running_console(*site.arguments("")) as console, watching(site.members[1], site.tls("agent-9"), b"/config/"):
        page.goto(console.url)
        page.get_by_role("img", name="Keys, now").wait_for()
        page.locator("#proxies").get_by_text("proxy0").wait_for()
        assert page.locator("#who").inner_text() == "root"
        for _ in range(2):  # At least once, the leader is not the console's endpoint.
            button = page.get_by_role("button", name="Make leader").last
            member_id = button.get_attribute("data-act").removeprefix("lead-")
            button.click()
            page.get_by_role("button", name="Transfer").click()
            page.get_by_role("row").filter(has_text=member_id).locator(".state.lead").wait_for()
        check_live(page, db, "root-event")
        visit(page, "Keys", "root-event")
        with db.lock("deploy", ttl=600):
            visit(page, "Leases", "root at")
        visit(page, "Users", "/agents/{user}/… (per user)")
        visit(page, "Clients", "agent-9")
        visit(page, "Keyspaces", "500 requests/s")
        page.get_by_role("button", name="shop").click()
        page.get_by_text("shop-key").wait_for()
        check_live(page, site.client(site.proxy, site.tls("shop-app")), "switched")
        page.get_by_role("button", name="Leave").click()
        page.get_by_role("button", name="bank").click()
        page.get_by_text("--keyspace=bank and --keyspace-user").wait_for()


@pytest.mark.parametrize("name", ["shop", "bank"])
def test_tenant_certificate_through_gateway_and_proxy_shows_its_keyspace(site, page, name):
    tls = site.tls(f"{name}-app")
    with start_gateway([site.proxy.address]) as gateway, running_console(*site.arguments("", gateway, tls)) as console:
        page.goto(console.url)
        # The bank has users, and over HTTP a certificate is no login.
        page.get_by_text("Usage of shop" if name == "shop" else "Database size").wait_for()
        visit(page, "Keys", f"{name}-key")
        check_live(page, db := site.client(site.proxy, tls), "tenant-event")
        with db.lock("billing", ttl=600):
            visit(page, "Leases", "billing")
        assert page.locator("#tabs a").all_inner_texts() == ["Usage", "Keys", "Live", "Leases", "Rollouts", "Users"]
        assert console.status("/v3/kv/range", {"key": "AA=="}, grpc_metadata_keyspace="shop") == 501


def test_limited_user_sees_its_permissions_and_no_page_of_root(site, page):
    with running_console(*site.arguments("", tls=site.tls("agent-9"))) as console:
        page.goto(console.url)
        page.locator(".state.lead").wait_for()
        visit(page, "Clients", "requires the root role")
        visit(page, "Keys", "permission denied")
        page.get_by_label("A prefix that you may read").fill("/agents/agent-9/")
        page.keyboard.press("Enter")
        page.get_by_role("link", name="own").wait_for()
        visit(page, "Keyspaces", "requires the root role")
        site.ctl("user add agent-9 --no-password")  # Unlike a match of a pattern, a user can list its roles.
        site.ctl("user grant-role agent-9 agent")
        visit(page, "Keys", "Your roles allow you to")
        page.get_by_role("link", name="/agents/agent-9/").wait_for()


def test_password_login_is_renewed_after_its_token_is_revoked(site, page):
    with running_console(*site.arguments("--user=admin:secret", tls=site.tls("nameless"))) as console:
        page.goto(console.url)
        page.locator(".state", has_text="follower").nth(1).wait_for()
        assert console.status("/v3/auth/user/changepw", {"name": "admin", "password": "secret"}) == 200
        visit(page, "Users", "Authentication is enabled")
        assert page.locator("#who").inner_text() == "admin"


def test_keyspace_flag_shows_only_that_keyspace(site, page):
    with running_console(*site.arguments("--keyspace=bank --keyspace-user=root:inner")) as console:
        page.goto(console.url)
        page.get_by_text("bank-key").wait_for()
        visit(page, "Users", "bank-app")
        assert page.locator("#scope").inner_text() == "Keyspace bank"


@pytest.mark.parametrize(
    ("flags", "name", "status", "text"),
    [
        ("--user=admin:wrong", "root", 2, "authentication failed"),
        ("", "nameless", 1, "user name is empty"),
        ("--keyspace=bank", "root", 1, "add --keyspace-user"),
        ("--command-timeout=2s", "shop-app", 1, "use a proxy as the endpoint"),
        ("", "stranger", 1, "user name not found"),
    ],
)
def test_wrong_credentials_fail_at_the_start(site, flags, name, status, text):
    tls = site.issue(name) if name == "stranger" else site.tls(name)
    assert text in output(kvorumctl_command(*site.arguments(f"console {flags}", tls=tls)), status)


def test_pages_and_watch_fail_over_when_their_member_stops(site, page):
    every = SimpleNamespace(address=",https://".join(member.address for member in site.members))
    with running_console(*site.arguments("--command-timeout=5s", every)) as console:
        page.goto(console.url)
        row = page.get_by_role("row").filter(has_text="this member").inner_text()
        other, _, current = sorted(site.members, key=lambda member: member.address in row)
        check_live(page, db := site.client(other, site.tls("root")), "before-stop")
        current.stop()
        try:
            db.put("after-stop", "1")
            page.get_by_role("link", name="after-stop").wait_for()
            visit(page, "Clients", "are missing")
            visit(page, "Cluster", "this member")
            page.get_by_role("row").filter(has_text=current.address).locator(".state.bad").wait_for()
            page.locator(".state.lead").wait_for()
        finally:
            current.start()


def test_etcd_shows_its_data_and_names_the_missing_pages(page):
    with start_etcd() as etcd, running_console(etcd) as console, Client(etcd.address) as db:
        page.goto(console.url)
        page.get_by_text("Only the basic status").wait_for()
        assert page.locator(".state.lead").count()
        findings = page.locator(".alarm strong").all_inner_texts()
        assert findings == ["the cluster cannot lose a member: it has only one voter."]
        visit(page, "Clients", "The server is etcd")
        check_live(page, db, "etcd-event")
        visit(page, "Keyspaces", "The server is etcd")
        visit(page, "Users", "Authentication is disabled")


def test_servers_without_the_console_name_the_missing_parts(page):
    flags = {"enable-console": "false"}
    with start_in_process(flags) as member, start_in_process_proxy([member.address], flags) as proxy:
        for server, text in ((member, "Only the basic status"), (proxy, "proxy with the console enabled")):
            with running_console(server) as console, Client(member.address) as db:
                page.goto(console.url)
                page.get_by_text(text).wait_for()
                check_live(page, db, "event")


def test_url_works_through_a_tunnel_and_after_a_reload_but_not_without_its_secret(in_process_member, page):
    sent = []

    def copy(source, target):
        with suppress(OSError):  # The other direction has closed the connection.
            while data := source.recv(65536):
                sent.append(data)
                target.sendall(data)

    def forward(client, *_):
        with socket.create_connection(("127.0.0.1", console.port)) as upstream:
            threading.Thread(target=copy, args=(upstream, client), daemon=True).start()
            copy(client, upstream)

    with running_console(in_process_member) as console, serving(forward) as port:
        page.goto(f"http://127.0.0.1:{port}/")
        page.get_by_text("Open the whole URL").wait_for()
        page.goto(console.url.replace(f":{console.port}", f":{port}"))
        visit(page, "Users", "Authentication is disabled")
        page.reload()
        page.get_by_text("Authentication is disabled").wait_for()
        page.go_back()
        assert console.secret not in page.url
        lines = [line for data in list(sent) for line in data.splitlines() if console.secret.encode() in line]
        assert {line.partition(b":")[0] for line in lines} == {b"kvorum-console-secret"}


def test_page_on_another_port_gets_no_secret_and_no_access(in_process_member, page):
    received = []

    class OtherSite(BaseHTTPRequestHandler):
        def do_GET(self):
            received.append(str(self.headers))
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n<form method=post></form>")

    with running_console(in_process_member) as console, serving(OtherSite) as port:
        page.goto(console.url)
        page.locator(".state.lead").wait_for()
        page.evaluate("url => { location.href = url }", other := f"http://127.0.0.1:{port}/")
        page.wait_for_url(other)
        assert received and console.secret not in str(received)
        assert page.evaluate("sessionStorage.length + localStorage.length + document.referrer.length") == 0
        outcomes = page.evaluate(
            """async ([put, url, secret]) => {
              const request = { method: "POST", body: '{"key": "c2l0ZQ=="}' };
              await fetch(put, { ...request, mode: "no-cors" });
              const headers = { "kvorum-console-secret": secret };
              const frame = Object.assign(document.createElement("iframe"), { src: url });
              await new Promise((onload) => document.body.append(Object.assign(frame, { onload })));
              const open = (on) => Object.assign(new WebSocket(put.replace("http", "ws")), { onopen: on, onerror: on });
              const fetched = await fetch(put, { ...request, headers }).catch(() => "error");
              return [fetched, (await new Promise(open)).type];
            }""",
            [put := f"{console.origin}/v3/kv/put", console.url, console.secret],
        )
        assert outcomes == ["error", "error"] and not page.frames[1].locator("#tabs").count()
        with page.expect_navigation() as submitted:
            page.evaluate("action => Object.assign(document.forms[0], { action }).submit()", put)
        assert submitted.value.status == 403
        assert "kvs" not in console.json("/v3/kv/range", {"key": "c2l0ZQ=="})
