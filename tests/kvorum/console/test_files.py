"""The console's files, and the rules that a browser is given for them."""

import re

import pytest

from kvorum.console.files import STATIC_DIR, ServerKind, files, send_file
from kvorum.wire.exchange import Request
from tests.http_fake import FakeExchange


def got(target, headers=None, served=ServerKind.MEMBER):
    exchange = FakeExchange("GET", target, headers)
    send_file(Request(exchange), served)
    return exchange


@pytest.mark.parametrize("served", ServerKind)
def test_the_first_page_says_who_serves_it(served):
    page = got("/console/", served=served)
    assert page.status == 200
    assert page.reply_headers["content-type"] == "text/html; charset=utf-8"
    assert b"/console/app.js" in page.reply
    assert re.findall(rb'data-served="(\w+)"', page.reply) == [served.value]


@pytest.mark.parametrize("path", sorted(files(ServerKind.MEMBER)))
def test_every_file_has_a_type_and_the_guards(path):
    page = got(path)
    assert page.status == 200
    assert page.reply_headers["x-content-type-options"] == "nosniff"
    policy = page.reply_headers["content-security-policy"]
    assert "default-src 'none'" in policy
    assert "unsafe" not in policy


def test_what_is_known_is_not_sent_again():
    tag = got("/console/app.js").reply_headers["etag"]
    page = got("/console/app.js", headers={"If-None-Match": tag})
    assert (page.status, page.reply) == (304, b"")


@pytest.mark.parametrize(
    "path", ["/console/files.py", "/console/..%2ffiles.py", "/console/static/app.js", "/console/x"]
)
def test_nothing_else_is_there(path):
    assert got(path).status == 404


def test_the_files_load_nothing_from_elsewhere_and_write_no_html():
    for path in STATIC_DIR.iterdir():
        text = path.read_text().replace("http://www.w3.org/2000/svg", "")
        assert not re.search(r"https?://|innerHTML|outerHTML|insertAdjacent|document\.write|\beval\b|style=", text), (
            path
        )


def test_every_import_leads_to_a_file():
    for path in STATIC_DIR.glob("*.js"):
        assert set(re.findall(r'from "([^"]+)"', path.read_text())) <= files(ServerKind.MEMBER).keys(), path
