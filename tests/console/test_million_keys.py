"""A million keys in the console: nothing loads more than a page of them, or counts them one by one."""

from contextlib import closing

import pytest

from kvorum.base.etcd_files.writer import write_database
from kvorum.node.apply.mvcc.message import encode_key_value
from kvorum.node.apply.mvcc.rows import encode_revision_mark
from loadtest.harness.launcher import Kind, Server
from tests.console.chromium import TIMEOUT_MS, needs_chromium
from tests.kvorum.utl.commands import restore

pytestmark = [pytest.mark.live, needs_chromium, pytest.mark.full]

FOLDERS = KEYS = 1000
MAX_RESPONSE_BYTES = 30_000
"""One page of keys, in base64, with their metadata."""


def rows():
    """Each folder was written by one transaction."""
    for folder in range(FOLDERS):
        revision = folder + 2
        for number in range(KEYS):
            key = b"registry/pods/%03d/%03d" % (folder, number)
            yield (
                encode_revision_mark(revision, number),
                encode_key_value(key, revision, revision, 1, b"value %d" % number, 0),
            )


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    directory = tmp_path_factory.mktemp("million")
    file = directory / "snapshot.db"
    with file.open("w+b") as opened:
        write_database(opened, [(b"key", rows())])
    with closing(Server(Kind.KVORUM, directory)) as member:
        assert restore(Kind.KVORUM, file, member, "--skip-hash-check").returncode == 0
        member.start()
        yield member.address


def test_million_keys_are_browsed_page_by_page(browser, address):
    page = browser.new_context(base_url=f"http://{address}/console/").new_page()
    page.set_default_timeout(TIMEOUT_MS)
    range_requests = []
    page.on("requestfinished", lambda request: range_requests.append(request) if "kv/range" in request.url else None)
    lines = page.locator(".keys li")
    page.goto("#/keys")
    page.get_by_text("1\u202f000\u202f000 keys").wait_for()
    lines.filter(has_text="registry/").filter(has_text="1\u202f000\u202f000").click()
    page.get_by_role("link", name="pods/").click()
    lines.filter(has_text="099/").filter(has_text="1\u202f000").wait_for()
    page.get_by_role("button", name="More").click()
    page.get_by_role("link", name="199/").wait_for()
    page.get_by_label("Prefix or range").fill("registry/pods/567/")
    page.get_by_role("button", name="Show").click()
    page.get_by_role("link", name="042").click()
    page.get_by_text("value 42").wait_for()
    page.get_by_role("link", name="List").click()
    page.get_by_role("link", name="registry/pods/567/099").wait_for()
    assert lines.count() == 101, "a page, and the button for the next"
    assert max(request.sizes()["responseBodySize"] for request in range_requests) < MAX_RESPONSE_BYTES
    page.context.close()
