"""A bucket whose policy limits listing to a prefix responds with 403 to the read of a missing object."""

import asyncio
from http.server import BaseHTTPRequestHandler
from urllib.parse import parse_qs, urlsplit

import pytest

from kvorum.tools.backup import layout
from kvorum.tools.backup.interfaces import BackupError, MissingObject
from kvorum.tools.backup.stores.objects import Objects
from kvorum.tools.backup.stores.urls import open_store
from tests.kvorum.tools.backup.seaweed import use_endpoint
from tests.kvorum.tools.backup.stores.canned_s3 import serving

ENTRY = "<Contents><Key>{}</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        url, server = urlsplit(self.path), self.server
        query = {name: value for name, (value,) in parse_qs(url.query).items()}
        status, body = 403, f"<Error><Code>{server.code}</Code></Error>"
        if query.get("prefix", "").startswith(server.listable):
            server.readable |= server.arriving
            keys = sorted(key for key in server.readable | server.denied if key.startswith(query["prefix"]))
            entries = "".join(ENTRY.format(key) for key in keys if key > query.get("start-after", ""))
            status, body = 200, f"<ListBucketResult>{entries}</ListBucketResult>"
        elif url.path.removeprefix("/bucket/") in server.readable:
            status, body = 200, "x"
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        self.send_header("etag", '"1"')
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def server(monkeypatch):
    with serving() as server:
        server.RequestHandlerClass, server.listable, server.code = Handler, "p/", "AccessDenied"
        server.readable, server.denied, server.arriving = {"p/a/1", "p/a/20"}, {"p/a/3"}, set()
        use_endpoint(monkeypatch, f"127.0.0.1:{server.server_port}")
        server.objects = Objects(open_store("s3://bucket/p", create=True), None)
        yield server


@pytest.mark.slow
def test_missing_object_is_absent_before_and_after_a_read_has_worked(server):
    for _ in range(2):
        assert [asyncio.run(server.objects.exists(name)) for name in ("a/2", "a/4", "a/1")] == [False, False, True]
        assert asyncio.run(layout.load_newest(server.objects)) is None


def test_object_that_is_created_just_after_its_denial_is_read(server):
    server.arriving = {"p/a/2"}
    assert asyncio.run(server.objects.store.get("a/2")) == b"x"


@pytest.mark.parametrize(
    ("name", "listable", "code"),
    [("a/3", "p/", "AccessDenied"), ("a/2", "other/", "AccessDenied"), ("a/2", "p/", "InvalidAccessKeyId")],
    ids=["it exists", "listing is denied too", "wrong credentials"],
)
def test_denial_is_not_taken_for_an_absence(server, name, listable, code):
    server.listable, server.code = listable, code
    with pytest.raises(BackupError, match=code) as raised:
        asyncio.run(server.objects.exists(name))
    assert not isinstance(raised.value, MissingObject)
