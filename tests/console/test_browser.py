"""The console as people use it, in a real Chromium. Without one on PATH these tests are skipped."""

import json
import time

import pytest

from kvorum.client.exceptions import TOKEN_REJECTED
from kvorum.pb.operator_pb2 import Changes, DescribeRequest, Progress, ReplicateRequest
from kvorum.pb.rpc_pb2 import (
    NOSPACE,
    AlarmRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from kvorum.server.console.summary import summarize
from loadtest.harness.cluster import running_cluster
from loadtest.harness.deployment import running_deployment
from loadtest.harness.launcher import Kind, wait_until
from loadtest.harness.replicas import running_replica
from loadtest.harness.secure_cluster import PASSWORD
from tests.auth import enable_auth
from tests.calls import Api
from tests.console.chromium import TIMEOUT_MS, needs_chromium
from tests.keyspaces import create_keyspace, wait_for_catalogs
from tests.servers import start_kvorum, start_proxy

pytestmark = [pytest.mark.live, pytest.mark.slow, needs_chromium]

TENANTS = """
tenants:
  - {name: alpha, namespace: alpha/, authorities: [localhost], limits: {keys: 2}}
  - {name: readers, namespace: mine/, users: [reader]}
"""


@pytest.fixture(scope="module")
def cluster():
    with running_cluster(Kind.KVORUM, flags={"bcrypt-cost": "4"}) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def api(cluster):
    with Api(cluster.members[0].address) as api:
        yield api


@pytest.fixture(scope="module")
def tenants_port(cluster, tmp_path_factory):
    """The port of a proxy on which `localhost` is one tenant and users are others."""
    path = tmp_path_factory.mktemp("tenants") / "tenants.yaml"
    path.write_text(TENANTS)
    with start_proxy([member.address for member in cluster.members], {"namespaces-file": str(path)}) as proxy:
        yield proxy.address.rpartition(":")[2]


@pytest.fixture(scope="module")
def window(browser, cluster):
    """Tests can share a window, which is slow to open, because the console keeps all its state in the tab."""
    with browser.new_context(base_url=f"http://{cluster.members[0].address}/console/") as context:
        yield context


@pytest.fixture
def page(window):
    """A tab whose console must stay free of errors; `page.allowed` lists substrings of the errors that a test
    expects."""
    page = window.new_page()
    page.set_default_timeout(TIMEOUT_MS)
    page.allowed = []
    errors = []
    page.on("console", lambda message: errors.append(message.text) if message.type in ("error", "warning") else None)
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("dialog", lambda dialog: errors.append(f"a dialog of the page: {dialog.message}"))
    yield page
    page.close()
    assert [error for error in errors if not any(part in error for part in page.allowed)] == []


def put_many(api, keys):
    for start in range(0, len(keys), 100):
        puts = [RequestOp(request_put=PutRequest(key=key)) for key in keys[start : start + 100]]
        api(TxnRequest(success=puts))


def test_cluster_page_shows_members_and_leader(page, cluster):
    page.goto("#/cluster")
    page.get_by_role("row").nth(3).wait_for()
    page.locator(".state.lead").wait_for()
    for member in cluster.members:
        assert page.get_by_role("row").filter(has_text=f"http://{member.address}").count() == 1
    page.get_by_role("img", name="Keys, now").wait_for()


@pytest.mark.full
def test_replica_shows_its_lag_and_disables_data_pages(page, cluster):
    page.allowed.append("503")
    with running_replica(cluster) as replica, Api(replica.addresses[0]) as operator:
        described = operator(DescribeRequest())
        progress = Progress(source_revision=described.header.revision + 7, caught_up_ms=int(time.time() - 7200) * 1000)
        data = Changes(progress=progress).SerializeToString()
        operator(ReplicateRequest(id=described.entry.id, version=described.entry.version, data=data))
        url = f"http://{replica.addresses[0]}"
        metrics = page.request.get(f"{url}/metrics").text()
        assert 'kvorum_keyspace_state{state="replica"} 1' in metrics
        assert "\nkvorum_replica_lag_revisions 7" in metrics
        page.goto(f"{url}/console/#/cluster")
        page.get_by_text("Lag: 7 revisions. Last caught up: 2 h ago.").wait_for()
        for name in ("keys", "live", "leases", "users"):
            page.goto("about:blank")
            page.goto(f"{url}/console/#/{name}")
            page.get_by_text("This page works only on the active cluster.").wait_for()
        page.goto("about:blank")


@pytest.mark.full
def test_keyspaces_are_listed_sorted_and_filtered(page):
    with start_kvorum() as member:
        page.goto(f"http://{member.address}/console/#/catalog")
        page.get_by_text("This cluster has only the default keyspace.").wait_for()
        create_keyspace(member, "full", settings={"quota_bytes": 50_000})
        create_keyspace(member, "alpha")
        create_keyspace(member, "copy", importing=True)
        with member.client(keyspace="full") as db:
            db.put("k", bytes(60_000))
        page.get_by_role("row").filter(has_text="NOSPACE").wait_for()
        names = page.get_by_role("rowheader")
        assert names.all_inner_texts() == ["alpha", "copy", "full"]
        page.get_by_label("Order").select_option("size")
        assert names.first.inner_text() == "full"
        page.get_by_label("Filter").fill("importing")
        assert names.all_inner_texts() == ["copy"]
        page.set_viewport_size({"width": 375, "height": 700})
        assert page.evaluate("document.documentElement.scrollWidth") <= 375
        page.goto("about:blank")


@pytest.mark.full
def test_operator_switches_into_a_keyspace_with_a_login_of_its_own(page):
    page.allowed += ["400", "401"]

    def log_in(password):
        page.get_by_label("User", exact=True).fill("root")
        page.get_by_label("Password").fill(password)
        page.get_by_role("button", name="Log in").click()

    with start_kvorum() as member, member.client(keyspace="alpha") as db, member.client() as default:
        create_keyspace(member, "alpha", settings={"weight": 3})
        db.put("inside", "v")
        default.put("outside", "v")
        enable_auth(db, "tenant")
        enable_auth(default, "operator")
        page.goto(f"http://{member.address}/console/#/catalog")
        log_in("operator")
        page.get_by_role("row").filter(has_text="weight 3").filter(has_text="%").wait_for()
        page.get_by_role("button", name="alpha").click()
        page.get_by_role("heading", name="Log in to keyspace alpha").wait_for()
        log_in("tenant")
        page.get_by_role("link", name="inside").wait_for()
        assert page.get_by_role("link", name="outside").count() == 0
        page.reload()
        page.get_by_role("link", name="Live").click()
        with member.client(
            keyspace="alpha", user="root", password="operator", keyspace_user="root", keyspace_password="tenant"
        ) as db:
            wait_until(lambda: db.put("event", "v") and page.get_by_role("link", name="event").count(), "an event")
        page.get_by_role("button", name="Leave").click()
        page.get_by_role("heading", name="Keyspaces").wait_for()
        page.get_by_role("link", name="Keys", exact=True).click()
        page.get_by_role("link", name="outside").wait_for()
        page.goto("about:blank")


@pytest.mark.full
def test_keyspace_tenant_sees_its_leases_and_users(page):
    with start_kvorum() as member, member.client(keyspace="alpha") as db:
        create_keyspace(member, "alpha", settings={"authorities": ["127.0.0.1"]})
        db.add_user("alice", "secret")
        with db.lease(ttl=600) as lease, start_proxy([member.address], {"serve-keyspaces": "true"}) as proxy:
            wait_for_catalogs(proxy, 1)
            page.goto(f"http://{proxy.address}/console/#/leases")
            page.get_by_role("rowheader", name=f"{lease.id:x}").wait_for()
            page.get_by_role("link", name="Users").click()
            page.get_by_role("heading", name="alice").wait_for()
            page.goto("about:blank")


@pytest.mark.full
def test_key_tree_skips_folder_contents_when_listing(page, api):
    put_many(api, [b"tree/many/%04d" % number for number in range(700)])
    api(PutRequest(key=b"tree/one", value=b'{"a": [1]}'))
    range_requests = []
    page.on("request", lambda request: range_requests.append(request.url) if "kv/range" in request.url else None)
    page.goto("#/keys?in=tree/")
    folder = page.locator(".keys li").filter(has_text="many/")
    folder.filter(has_text="700").wait_for()
    assert len(range_requests) == 3  # below the prefix, behind the folder, and what the folder counts
    page.get_by_role("link", name="one").click()
    page.locator(".details pre").wait_for()
    assert page.locator(".details pre").inner_text() == '{\n  "a": [\n    1\n  ]\n}'


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("key", "value", "expected"),
    [
        (b"text/<img src=x onerror=alert(1)>", b"<script>alert(2)</script>", "<script>alert(2)</script>"),
        (b"text/\xff\x00\\x", b"\xfe\x00", "00000000  fe 00"),
        ("text/\u202eltr\u05d0".encode(), "\u05e9\u05dc\u05d5\u05dd".encode(), "\u05e9\u05dc\u05d5\u05dd"),
        (b"text/long", b"x" * 1_000_000, "x" * 200_000),
        (b"text/" + b"name" * 500, b"", ""),
        (b"text/no-message", b"k8s\0\xff", "00000000  6b 38 73 00 ff"),
    ],
    ids=["html", "bytes", "right-to-left", "long", "long name", "almost of Kubernetes"],
)
def test_html_binary_and_long_keys_and_values_render_as_plain_text(page, api, key, value, expected):
    api(DeleteRangeRequest(key=b"text/", range_end=b"text0"))
    api(PutRequest(key=key, value=value))
    page.goto("#/keys?in=text/")
    page.locator(".keys a").click()
    page.locator(".details h2").wait_for()
    if expected:
        assert page.locator(".details pre").inner_text().startswith(expected)
    else:
        page.get_by_text("The value is empty.").wait_for()
    assert page.locator(".details img, .details script, .keys img").count() == 0
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


@pytest.mark.full
def test_value_formatting_preserves_numbers_order_and_duplicate_fields(page):
    page.goto("#/keys")
    written = r'{"id":9007199254740993, "b":1.0,"2":[ ],"1":{"s":"{\u003c, \\\""},"id":[-0,null]}'
    indented = r"""{
  "id": 9007199254740993,
  "b": 1.0,
  "2": [],
  "1": {
    "s": "{\u003c, \\\""
  },
  "id": [
    -0,
    null
  ]
}"""
    as_yaml = r"""id: 9007199254740993
b: 1.0
"2": []
"1":
  s: "{<, \\\""
id:
- -0
- null"""
    deep = "[" * 100_000 + "]" * 100_000
    kind = "\x0a\x06" + "\x0a\x02v1" + "\x12\x00"
    stored = "\x12\x19" + "\x0a\x03\x0a\x01a" + "\x10\x81\x80\x80\x80\x80\x80\x80\x10" + "\x18" + "\xff" * 9 + "\x01"
    as_fields = 'apiVersion: v1\nkind: ""\nmetadata:\n  name: a\nfield 2: 9007199254740993\nfield 3: -1'
    script = """async ([value, way]) => {
        const { textIn, formatsOf } = await import("/console/values.js");
        return textIn(formatsOf(value), way);
    }"""
    for value, value_format, expected in (
        (written, "JSON", ["JSON", indented]),
        (written, "YAML", ["YAML", as_yaml]),
        (written, "Text", ["Text", written]),
        (deep, "YAML", ["Text", deep]),
        ("k8s\0" + kind + stored, "Kubernetes", ["Kubernetes", as_fields]),
    ):
        assert page.evaluate(script, [value, value_format]) == expected


@pytest.mark.full
def test_edit_does_not_overwrite_a_concurrent_change(page, api):
    api(PutRequest(key=b"edit/it", value=b"first\nsame"))
    page.goto("#/keys?in=edit/&key=edit/it")
    page.get_by_role("button", name="Edit").click()
    page.get_by_label("New value").fill("mine\nsame")
    api(PutRequest(key=b"edit/it", value=b"theirs\nsame"))
    page.get_by_role("button", name="Save").click()
    page.get_by_text("Nothing was saved").wait_for()
    assert page.locator(".difference .added").inner_text().strip() == "+ theirs"
    assert api(RangeRequest(key=b"edit/it")).kvs[0].value == b"theirs\nsame"
    page.get_by_role("button", name="Overwrite").click()
    page.get_by_text("Saved at revision").wait_for()
    assert api(RangeRequest(key=b"edit/it")).kvs[0].value == b"mine\nsame"
    page.get_by_role("button", name="History").click()
    page.locator(".versions li").nth(2).wait_for()


@pytest.mark.full
def test_value_can_be_edited_with_keyboard_only(page, api):
    put_many(api, [b"hands/%03d" % number for number in range(150)])
    page.goto("#/keys?in=hands/")
    page.get_by_role("button", name="More").press("Enter")
    page.get_by_role("link", name="140").press("Enter")
    page.locator(".details:focus").wait_for()
    assert page.locator(".keys li").count() == 150, "the list is as it was"
    for key in ("Tab", "Tab", "Enter"):
        page.keyboard.press(key)
    page.locator("textarea:focus").wait_for()
    page.keyboard.type("by hand")
    for key in ("Tab", "Enter"):
        page.keyboard.press(key)
    page.get_by_text("Saved at revision").wait_for()
    assert api(RangeRequest(key=b"hands/140")).kvs[0].value == b"by hand"


@pytest.mark.full
def test_key_creation_and_prefix_delete_confirmed_by_key_count(page, api):
    page.goto("#/keys?in=new/")
    page.get_by_text("No keys with this prefix.").wait_for()
    page.get_by_role("button", name="New key").click()
    page.get_by_label("Key", exact=True).fill("new/\\x00a")
    page.get_by_label("Value", exact=True).fill("1")
    page.get_by_role("button", name="Create").click()
    page.get_by_text("Created.").wait_for()
    assert api(RangeRequest(key=b"new/\x00a")).count == 1
    api(PutRequest(key=b"new/b"))
    page.get_by_role("button", name="Delete range").click()
    page.get_by_role("heading", name="Delete 2 keys?").wait_for()
    page.get_by_label("Number of keys").fill("1")
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    page.get_by_text("nothing was deleted").wait_for()
    page.get_by_role("button", name="Delete range").click()
    page.get_by_label("Number of keys").fill("2")
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    page.get_by_text("2 deleted.").wait_for()
    assert api(RangeRequest(key=b"new/", range_end=b"new0")).count == 0


@pytest.mark.full
def test_range_delete_aborts_if_range_changed_after_count(page, api):
    put_many(api, [b"range/a", b"range/b", b"range/c"])
    page.goto("#/keys")
    page.get_by_label("Prefix or range").fill("range/a")
    page.get_by_label("Range end").fill("range/c")
    page.get_by_role("button", name="Show").click()
    page.locator(".keys li").nth(1).wait_for()
    assert page.get_by_label("Range end").input_value() == "range/c"

    def delete(number, concurrent_key=None):
        page.get_by_role("button", name="Delete range").click()
        page.get_by_text("All keys from range/a up to range/c (exclusive).").wait_for()
        if concurrent_key:
            api(PutRequest(key=concurrent_key))
        page.get_by_label("Number of keys").fill(number)
        page.get_by_role("dialog").get_by_role("button", name="Delete").click()

    delete("2", concurrent_key=b"range/aa")
    page.get_by_text("Nothing was deleted: another client has written to this range").wait_for()
    page.locator(".keys li").nth(2).wait_for()
    delete("3", concurrent_key=b"range/c")
    page.get_by_text("3 deleted.").wait_for()
    assert [kv.key for kv in api(RangeRequest(key=b"range/", range_end=b"range0")).kvs] == [b"range/c"]


@pytest.mark.full
def test_pausing_live_view_loses_no_events(page, api):
    with page.expect_response("**/v3/watch"):  # the response starts once the watch is created
        page.goto("#/live?in=live/")
    page.get_by_text("No events yet.").wait_for()
    api(PutRequest(key=b"live/first"))
    page.locator(".events li").filter(has_text="live/first").wait_for()
    page.get_by_role("button", name="Pause").click()
    for number in range(50):
        api(PutRequest(key=b"live/%d" % number, value=b"v"))
    page.wait_for_timeout(300)
    assert page.locator(".events li").filter(has_text="live/49").count() == 0
    page.get_by_role("button", name="Resume").click()
    page.get_by_text("51 events").wait_for()
    page.get_by_label("Search").fill("live/7")
    page.locator(".events li").filter(has_text="live/8").wait_for(state="detached")
    assert page.locator(".events li").count() == 1


@pytest.mark.full
def test_leases_page_shows_lock_holder_and_waiters(page, api):
    for name in (b"holder", b"next"):
        lease = api(LeaseGrantRequest(TTL=600)).ID
        api(PutRequest(key=b"jobs/%x" % lease, value=name, lease=lease))
    page.goto("#/leases")
    row = page.get_by_role("row").filter(has_text="holder")
    row.wait_for()
    waiting = row.get_by_role("cell").last
    assert waiting.inner_text().splitlines() == ["1", f"{lease:016x} next"]


@pytest.mark.full
def test_lock_hold_time_counts_from_previous_holders_release(page, api):
    leases = [api(LeaseGrantRequest(TTL=600)).ID for _ in range(2)]
    first, second = (b"turns/%x" % lease for lease in leases)
    for key, lease in zip((first, second), leases, strict=True):
        api(PutRequest(key=key, lease=lease))
    put_many(api, [b"between/%d" % number for number in range(900)])
    freed = api(DeleteRangeRequest(key=first)).header.revision
    api(PutRequest(key=b"between"))
    samples = [{"at": 1000 + 60 * index, "revision": freed + index - 3} for index in range(11)]
    members = [member("a", samples=samples[::2]), member("b", samples=samples[1::2])]
    serve_cluster(page, "a", members)
    page.goto("#/leases")
    held = page.get_by_role("row").filter(has_text="turns").get_by_title(f"since revision {freed}")
    held.wait_for()
    assert held.inner_text() == "7 min"


@pytest.mark.full
def test_unresponsive_member_is_flagged(page, cluster):
    page.goto("#/cluster")
    page.locator(".state.lead").wait_for()
    cluster.members[2].kill()
    try:
        page.get_by_text("2 of 3 voters are healthy: one more failure stops writes.").wait_for()
        assert page.locator(".state.bad").count() == 1
    finally:
        cluster.members[2].start()
    page.locator(".state.bad").wait_for(state="detached")


def member(name, error="", **overrides):
    """A member as /console/api/cluster describes it."""
    defaults = {"id": name, "name": name, "client_urls": [], "learner": False, "error": error, "samples": []}
    return defaults | ({} if error != "" else {"alarms": [], "term": 3, "leader": ""}) | overrides


def serve_cluster(page, own_id, members):
    cluster = {"self": own_id, "members": members, "summary": summarize(members, time.time())}
    page.route("**/console/api/cluster?*", lambda route: route.fulfill(json=cluster))


@pytest.mark.full
def test_history_of_a_member_that_responds_late_is_requested_from_its_start(page):
    serve_cluster(page, "a", [member("a", samples=[{"at": 1000}]), member("b", None)])
    page.goto("#/cluster")
    page.get_by_text("querying …", exact=True).wait_for()
    assert page.wait_for_event("request", lambda request: "since=" in request.url).url.endswith("since=0")


@pytest.mark.parametrize(
    ("members", "leader", "headline", "problems"),
    [
        (
            [member("a", "timed out"), member("b", term=4, leader="b"), member("c", term=4, leader="b")],
            ["b"],
            "2 of 3 voters are healthy: one more failure stops writes.",
            ["a is not responding: timed out"],
        ),
        (
            [member("a", term=3, leader="a"), member("b", term=4, leader="b"), member("c", term=4, leader="b")],
            ["b"],
            "2 of 3 voters are healthy",
            ["a has no current leader"],
        ),
        (
            [member("a", "timed out"), member("b", "timed out"), member("c")],
            [],
            "0 of 3 voters are healthy",
            ["there is no leader, so writes fail", "a is not responding: timed out", "b is not responding: timed out"],
        ),
        (
            [member("a", "timed out"), member("b", "timed out"), member("c", leader="c")],
            ["c"],
            "1 of 3 voters are healthy: a quorum needs 2.",
            ["a is not responding: timed out", "b is not responding: timed out"],
        ),
        ([member("a", None), member("b", None), member("c", None)], [], "", []),
    ],
    ids=["after the leader's death", "one is behind", "quorum is lost", "quorum is unresponsive", "no response yet"],
)
@pytest.mark.full
def test_leader_and_summary_derive_from_responding_members(page, members, leader, headline, problems):
    serve_cluster(page, "c", members)
    page.goto("#/cluster")
    page.get_by_role("row").nth(3).wait_for()
    rows = page.get_by_role("row").filter(has=page.locator(".state.lead")).get_by_role("rowheader")
    assert [name.split()[0] for name in rows.all_inner_texts()] == leader
    assert headline in " ".join(page.locator(".notice").all_inner_texts())
    findings = page.locator(".alarm strong").filter(has_not_text="no continuous backup")
    assert findings.all_inner_texts() == [f"{problem}." for problem in problems]


@pytest.mark.full
def test_alarm_in_the_summary_can_be_disarmed(page):
    with start_kvorum() as server, Api(server.address) as api:
        api(AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=2**64 - 3, alarm=NOSPACE))
        page.goto(f"http://{server.address}/console/#/cluster")
        page.get_by_role("button", name="Disarm").click()
        page.get_by_role("button", name="Disarm").wait_for(state="detached")
        page.get_by_text("Can lose a member: no; it has only one voter").wait_for()
        assert not api(AlarmRequest()).alarms
        page.goto("about:blank")


@pytest.mark.full
@pytest.mark.parametrize(
    ("reports", "text", "is_alarm"),
    [
        ([None, None, None], "Can be restored: no; no continuous backup reports to it", True),
        ([(None, 2), None, None], "Can be restored: no; the backup has no base yet", True),
        ([(900, 899), (3, 2), None], "Can be restored: yes; the backup is 3.0 s behind", False),
        ([(30, 29), (600, 2), None], "Can be restored: no; the backup is 10 min behind", True),
        ([(7201, 7200), None, None], "the backup last reported 2 h ago.", True),
        ([(None, 300), None, None], "the backup last reported 5 min ago.", True),
    ],
    ids=["no backup", "no base", "changed member", "behind", "stopped", "stopped without a base"],
)
def test_backup_age_comes_from_the_latest_report(page, reports, text, is_alarm):
    backups = [report and {"age_s": report[0], "reported_s_ago": report[1]} for report in reports]
    members = [
        member(name, leader="a", release="1.0", backup=backup) for name, backup in zip("abc", backups, strict=True)
    ]
    serve_cluster(page, "a", members)
    page.goto("#/cluster")
    page.get_by_text(text).wait_for()
    assert page.locator(".alarm").count() == is_alarm


@pytest.mark.full
def test_members_are_sorted_by_name_and_show_quota_usage(page):
    half = {"release": "1.0", "db_in_use": 1 << 30, "db_size": 3 << 30, "quota": 2 << 30}
    members = [member(name, **half) for name in ("m10", "", "m2", "m1")]
    serve_cluster(page, "m1", members)
    page.goto("#/cluster")
    page.get_by_role("row").nth(4).wait_for()
    names = page.get_by_role("table").get_by_role("rowheader").all_inner_texts()
    assert [name.split()[0] for name in names] == ["m1", "m2", "m10", "(not"]
    assert page.get_by_label("50 % of the quota").count() == 4


@pytest.mark.full
def test_plots_have_axes_current_values_and_values_on_hover(page):
    samples = [{"at": 5000 + 10 * index, "keys": keys} for index, keys in enumerate((11, 35, 23))]
    members = [member("a", samples=samples), member("b", "timed out", samples=[{"at": 1000, "keys": 900}])]
    serve_cluster(page, "a", members)
    page.goto("#/cluster")
    plot = page.get_by_role("figure").filter(has_text="Keys")
    plot.get_by_text("a 23").wait_for()
    plot.get_by_text("b \u2013").wait_for()
    assert plot.locator(".y-axis").inner_text().split() == ["40", "20", "0"], "samples over 30 minutes old are ignored"
    assert plot.locator(".line-0").get_attribute("d") == "M0.0 725.0h0L500.0 125.0L1000.0 425.0"
    plot.get_by_role("img").hover()
    plot.get_by_text("a 35").wait_for()
    page.mouse.move(0, 0)
    plot.get_by_text("a 23").wait_for()


@pytest.mark.full
def test_root_path_redirects_only_browsers_to_console(page, cluster, tenants_port):
    for root in (f"http://{cluster.members[0].address}/", f"http://localhost:{tenants_port}/"):
        page.goto(root)
        assert page.url == f"{root}console/"
        assert page.request.get(root).status == 404
        assert page.request.post(root, headers={"Accept": "text/html"}).status == 404
        assert page.request.get(f"{root}other", headers={"Accept": "text/html"}).status == 404


@pytest.mark.full
def test_pages_fit_a_phone_screen(browser, cluster, api):
    api(PutRequest(key=b"phone/" + b"long" * 50, value=json.dumps({"a": "b" * 500}).encode()))
    context = browser.new_context(
        base_url=f"http://{cluster.members[0].address}/console/", viewport={"width": 360, "height": 700}
    )
    page = context.new_page()
    for name, selector in (
        ("cluster", ".state"),
        ("keys?in=phone/", ".keys a"),
        ("live", ".events li"),
        ("leases", "output:not(:empty)"),
    ):
        page.goto(f"#/{name}")
        page.locator(selector).first.wait_for()
        assert page.evaluate("document.documentElement.scrollWidth") <= 360, name
    context.close()


@pytest.mark.full
def test_tenant_sees_its_usage_and_only_its_keys(page, api, tenants_port):
    page.allowed = ["429 (Too Many Requests)"]
    for key in (b"alpha/a", b"alpha/b", b"others/c"):
        api(PutRequest(key=key))
    page.goto(f"http://localhost:{tenants_port}/console/")
    page.get_by_role("heading", name="Usage of alpha").wait_for()
    assert page.get_by_role("row").filter(has_text="Keys").first.get_by_role("cell").all_inner_texts() == ["2", "2"]
    assert page.get_by_role("navigation").inner_text().split() == ["Usage", "Keys", "Live", "Leases", "Rollouts"]
    page.get_by_role("img", name="Requests per second, now").wait_for()
    page.get_by_role("link", name="Keys").click()
    page.locator(".keys li").nth(1).wait_for()
    assert page.locator(".keys li").all_inner_texts() == ["a", "b"]
    page.get_by_role("button", name="New key").click()
    page.get_by_label("Key", exact=True).fill("c")
    page.get_by_role("button", name="Create").click()
    page.get_by_text('tenant "alpha" is over its limit: keys is 2').wait_for()


@pytest.mark.parametrize("text", TOKEN_REJECTED)
@pytest.mark.full
def test_a_rejected_token_leads_to_the_login_form(page, text):
    page.allowed = ["400 (Bad Request)"]
    page.route("**/v3/kv/range", lambda route: route.fulfill(status=400, json={"code": 3, "message": text}))
    page.goto("#/keys")
    page.get_by_label("Password").wait_for()


@pytest.mark.full
def test_a_watch_with_a_rejected_token_leads_to_the_login_form(page):
    reply = {"result": {"created": True, "canceled": True, "cancel_reason": TOKEN_REJECTED[1]}}
    page.route("**/v3/watch", lambda route: route.fulfill(body=json.dumps(reply) + "\n"))
    page.goto("#/live")
    page.get_by_label("Password").wait_for()


@pytest.mark.full
def test_operator_logs_in_with_roots_client_certificate(browser):
    with running_deployment(1, flags={"bcrypt-cost": "4"}) as deployment:
        (cluster,), tls = deployment.clusters, deployment.tls("root")
        with cluster.client(cluster.addresses) as db:
            db.put("guarded", "v")
        origin = f"https://{cluster.addresses[0]}"
        certificate = {"origin": origin, "certPath": tls.certificate, "keyPath": tls.key}
        with browser.new_context(client_certificates=[certificate], ignore_https_errors=True) as context:
            page = context.new_page()
            page.set_default_timeout(TIMEOUT_MS)
            page.goto(f"{origin}/console/#/keys")
            page.get_by_label("User", exact=True).fill("root")
            page.get_by_label("Password").fill(PASSWORD)
            page.get_by_role("button", name="Log in").click()
            page.get_by_role("link", name="guarded").wait_for()


def test_users_log_in_and_see_only_permitted_keys(page, api, tenants_port):
    page.allowed = ["400 (Bad Request)", "401 (Unauthorized)", "403 (Forbidden)"]
    api(PutRequest(key=b"mine/a", value=b"1"))
    api(PutRequest(key=b"others/b", value=b"2"))
    page.goto("#/users")
    for name in ("root", "reader"):
        page.get_by_role("button", name="New user").click()
        page.get_by_label("Name").fill(name)
        page.get_by_label("Password").fill(f"{name}-secret")
        page.get_by_role("button", name="Add").click()
        page.get_by_role("heading", name=name, exact=True).wait_for()
    page.get_by_role("button", name="New role").click()
    page.get_by_label("Name").fill("readers")
    page.get_by_role("button", name="Add").click()
    readers = page.get_by_role("article").filter(has=page.get_by_role("heading", name="readers", exact=True))
    readers.get_by_role("button", name="Grant permission").click()
    page.get_by_role("combobox", name="Permission").select_option("READ")
    page.get_by_label("Key", exact=True).fill("mine/")
    page.get_by_role("button", name="Grant", exact=True).click()
    readers.get_by_text("read mine/…").wait_for()
    for name, role in (("root", "root"), ("reader", "readers")):
        card = page.get_by_role("article").filter(has=page.get_by_role("heading", name=name, exact=True)).first
        card.get_by_role("button", name="Grant role").click()
        page.get_by_role("combobox", name="Role").select_option(role)
        page.get_by_role("button", name="Grant", exact=True).click()
        card.locator(".tags").get_by_text(role, exact=True).wait_for()
    page.get_by_role("button", name="Enable authentication").click()
    page.get_by_role("dialog").get_by_role("button", name="Enable").click()

    def log_in(name, password):
        page.get_by_label("User").fill(name)
        page.get_by_label("Password").fill(password)
        page.get_by_role("button", name="Log in").click()

    log_in("reader", "wrong")
    page.get_by_role("alert").filter(has_text="authentication failed").wait_for()
    log_in("reader", "reader-secret")
    page.get_by_role("button", name="Log out").wait_for()
    page.goto("#/cluster")
    page.locator(".state.lead").wait_for()
    page.locator(".state.bad").first.wait_for(state="detached")  # a paused member is unreachable until the next poll
    page.goto("#/keys?in=others/")
    page.get_by_text("Your roles allow you to").wait_for()
    page.get_by_role("link", name="mine/…").click()
    page.get_by_role("link", name="a", exact=True).click()
    page.locator(".details pre").wait_for()
    members = page.url
    page.goto(f"http://127.0.0.1:{tenants_port}/console/#/keys?key=a")
    log_in("reader", "reader-secret")
    page.locator(".details pre").wait_for()
    page.get_by_role("link", name="Usage").click()
    page.get_by_role("heading", name="Usage of readers").wait_for()
    page.goto(members)
    page.get_by_role("button", name="Log out").click()
    log_in("root", "root-secret")  # a request rejected meanwhile must not log the user out again
    page.goto("#/users")
    page.get_by_role("button", name="Disable authentication").click()
    page.get_by_role("dialog").get_by_role("button", name="Disable").click()
    page.get_by_role("button", name="Enable authentication").wait_for()
