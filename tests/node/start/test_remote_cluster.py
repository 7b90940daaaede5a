"""How a member that has not started yet queries a running cluster: parsing the pages, and fetching them over HTTP."""

import contextlib
import dataclasses
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.base.net.http import RESPONSE_MAX_BYTES
from kvorum.base.net.self_signed import write_certificate
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.node.config import PeerTls
from kvorum.node.remote import remote_http
from kvorum.node.remote.remote_cluster import (
    RemoteCluster,
    RemoteMember,
    incompatibility,
    is_too_old,
    read_cluster_id,
    read_members,
)
from tests.node.flags.parsing import config
from tests.waiting import DEADLINE_S

MEMBERS = (
    b'[{"id":16176411575800646354,"peerURLs":["http://127.0.0.1:2","http://127.0.0.1:1"],"isLearner":true},'
    b'{"id":803679140075010678,"peerURLs":["http://127.0.0.1:3"],"name":"a","clientURLs":["http://c:2","http://c:1"]}]'
)
VERSION = b'{"etcdserver":"3.7.0","etcdcluster":"3.7.0"}'
CLUSTER = RemoteCluster(
    0x544E90D7919B502B,
    (
        RemoteMember(803679140075010678, "a", ("http://127.0.0.1:3",), ("http://c:1", "http://c:2"), False),
        RemoteMember(16176411575800646354, "", ("http://127.0.0.1:1", "http://127.0.0.1:2"), (), True),
    ),
    release="0.1.0",
)
DOCUMENTS = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.text(),
    lambda inner: (
        st.lists(inner)
        | st.dictionaries(st.sampled_from(["id", "peerURLs", "name", "clientURLs", "isLearner", "etcdcluster"]), inner)
    ),
)
HEADERS = b"X-Etcd-Cluster-Id: 544e90d7919b502b\r\nX-Kvorum-Version: 0.1.0\r\n"


class TestPages:
    def test_members_page_is_parsed_and_sorted(self) -> None:
        assert read_members(MEMBERS) == CLUSTER.members
        assert CLUSTER.member(803679140075010678) == CLUSTER.members[0]
        assert CLUSTER.member(1) is None

    @pytest.mark.parametrize(
        "body",
        [
            b"",
            b"[]",
            b"null",
            b"{}",
            b"[1]",
            b'[{"peerURLs":[]}]',
            b'[{"id":1}]',
            b'[{"id":"1","peerURLs":[]}]',
            b'[{"id":0,"peerURLs":[]}]',
            b'[{"id":-1,"peerURLs":[]}]',
            b'[{"id":18446744073709551616,"peerURLs":[]}]',
            b'[{"id":1.5,"peerURLs":[]}]',
            b'[{"id":1,"peerURLs":[1]}]',
            b'[{"id":1,"peerURLs":["ftp://x:1"]}]',
            b'[{"id":1,"peerURLs":[],"name":7}]',
            b'[{"id":1,"peerURLs":[],"clientURLs":7}]',
        ],
    )
    def test_malformed_members_page_is_rejected(self, body: bytes) -> None:
        with pytest.raises(ValueError):
            read_members(body)

    @pytest.mark.slow
    @given(DOCUMENTS)
    def test_arbitrary_json_is_parsed_or_raises_value_error(self, document: Any) -> None:
        body = orjson.dumps(document, option=orjson.OPT_NON_STR_KEYS)
        with contextlib.suppress(ValueError):
            assert read_members(body)
        with contextlib.suppress(ValueError):
            incompatibility("0.1.0", body)

    @pytest.mark.parametrize("text", ["", "x", "0", "-1", "1" * 17])
    def test_invalid_cluster_id_header_is_rejected(self, text: str) -> None:
        with pytest.raises(ValueError):
            read_cluster_id(text)

    @pytest.mark.parametrize(
        ("kvorum_version", "version", "reason"),
        [
            ("0.1.0", "3.7.0", ""),
            ("0.1.0", "3.6.0", ""),
            ("0.1.0", "not_decided", ""),
            ("0.1.0", "3.8.0", "it is at version 3.8.0, this member at 3.7.0"),
            ("0.1.0", "4.0.0", "it is at version 4.0.0, this member at 3.7.0"),
            (None, "3.7.0", "its members do not run kvorum"),
        ],
    )
    def test_only_kvorum_cluster_of_same_or_older_version_can_be_joined(
        self, kvorum_version: str | None, version: str, reason: str
    ) -> None:
        assert incompatibility(kvorum_version, orjson.dumps({"etcdserver": "3.7.0", "etcdcluster": version})) == reason


Responder = Callable[[socket.socket], None]


def page(status: str, headers: bytes, body: bytes) -> bytes:
    return b"HTTP/1.1 %s\r\n%sContent-Length: %d\r\n\r\n" % (status.encode(), headers, len(body)) + body


def pages(headers: bytes, members: bytes = MEMBERS, version: bytes = VERSION, status: str = "200 OK") -> Responder:
    """A member that serves the two pages on one connection."""

    def serve_pages(connection: socket.socket) -> None:
        with connection.makefile("rb") as lines:
            for expected, body in ((b"GET /members HTTP/1.1\r\n", members), (b"GET /version HTTP/1.1\r\n", version)):
                if lines.readline() != expected:
                    return
                while lines.readline() != b"\r\n":
                    pass
                connection.sendall(page(status, headers, body))

    return serve_pages


def sends(response: bytes) -> Responder:
    def send(connection: socket.socket) -> None:
        connection.recv(1000)
        connection.sendall(response)

    return send


def send_slowly(connection: socket.socket) -> None:
    connection.sendall(b"HTTP/1.1 200 OK\r\n")
    never_set = threading.Event()
    while not never_set.wait(0.02):
        connection.sendall(b"X-More: 1\r\n" if connection.fileno() >= 0 else b"")


def never_respond(connection: socket.socket) -> None:
    while connection.recv(1000):
        pass


@contextlib.contextmanager
def peer(responder: Responder, listener: socket.socket, context: ssl.SSLContext | None = None) -> Iterator[None]:
    """A peer that accepts one connection."""
    listener.listen()

    def serve() -> None:
        with contextlib.suppress(OSError):  # the connection is cut, or the listener is closed
            connection, _ = listener.accept()
            with connection:
                connection.settimeout(DEADLINE_S)
                if context is None:
                    responder(connection)
                else:
                    with context.wrap_socket(connection, server_side=True) as secured:
                        responder(secured)

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield
    finally:
        with contextlib.suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)
        thread.join(DEADLINE_S)
        listener.close()
        assert not thread.is_alive()


def tcp() -> tuple[socket.socket, str]:
    listener = socket.socket()
    listener.bind(("127.0.0.1", 0))
    return listener, "http://{}:{}".format(*listener.getsockname())


class QueryResult:
    """The cluster that a query returned, and the logged errors of the URLs that failed."""

    def __init__(self, *urls: str, tls: PeerTls | None = None, timeout_s: float = DEADLINE_S) -> None:
        lines: list[dict[str, str]] = []
        log = Logger((lambda _level, line: lines.append(orjson.loads(line)),), Level.INFO, LogFormat.JSON)
        self.cluster = remote_http.fetch_cluster(urls, tls or config().peer_tls, timeout_s, log, Level.WARN)
        self.errors = [line["error"] for line in lines]
        assert all(line["msg"] == "failed to get cluster response" for line in lines)


class TestQuery:
    def test_cluster_info_is_fetched_from_peer(self) -> None:
        listener, url = tcp()
        with peer(pages(HEADERS), listener):
            assert QueryResult(url).cluster == CLUSTER

    def test_cluster_info_is_fetched_over_unix_socket(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.chdir(tmp_path)
        listener = socket.socket(socket.AF_UNIX)
        listener.bind("p.sock")
        with peer(pages(HEADERS), listener):
            assert QueryResult("unix://p.sock").cluster == CLUSTER

    def test_first_responding_url_is_used(self) -> None:
        unresponsive, unresponsive_url = tcp()
        listener, url = tcp()
        unbound, unbound_url = tcp()
        unbound.close()
        with peer(pages(HEADERS), listener):
            result = QueryResult(unbound_url, url, unresponsive_url)
        unresponsive.close()
        assert result.cluster == CLUSTER
        assert result.errors == ["[Errno 111] Connection refused"]

    def test_query_without_urls_returns_none(self) -> None:
        assert QueryResult().cluster is None

    @pytest.mark.parametrize(
        ("responder", "error"),
        [
            (sends(b""), "Remote end closed connection without response"),
            (sends(b"\x00\x01\xff\r\n\r\n"), "\x00\x01ÿ\r\n"),
            (sends(page("200 OK", b"", MEMBERS)), "invalid literal for int() with base 16: ''"),
            (sends(page("200 OK", HEADERS, b"no")), "invalid literal"),
            (sends(page("404 Not Found", HEADERS, b"404")), "status 404"),
            (sends(page("301 Moved", b"Location: http://127.0.0.1:1/\r\n", b"")), "status 301"),
            (sends(page("200 OK", b"X: 1\r\n" * 200, b"")), "got more than 100 headers"),
            (
                sends(page("200 OK", HEADERS, b" " * (RESPONSE_MAX_BYTES + 1))),
                f"the response exceeds {RESPONSE_MAX_BYTES} bytes",
            ),
            (pages(HEADERS, version=b"[]"), "invalid /version response"),
        ],
    )
    def test_invalid_http_response_is_logged_and_skipped(self, responder: Responder, error: str) -> None:
        listener, url = tcp()
        with peer(responder, listener):
            result = QueryResult(url)
        assert result.cluster is None
        assert len(result.errors) == 1
        assert result.errors[0].startswith(error)

    @pytest.mark.parametrize("responder", [never_respond, send_slowly])
    def test_silent_or_dripping_response_times_out(self, responder: Responder) -> None:
        listener, url = tcp()
        with peer(responder, listener):
            result = QueryResult(url, timeout_s=0.2)
        assert result.cluster is None
        assert result.errors == ["timed out"]

    @pytest.mark.parametrize("url", ["http://127.0.0.1:", "http://127.0.0.1:99999", "http://a..b:1"])
    def test_url_with_invalid_host_or_port_is_logged_and_skipped(self, url: str) -> None:
        result = QueryResult(url)
        assert result.cluster is None
        assert len(result.errors) == 1

    def test_unparsable_urls_yield_no_cluster(self) -> None:
        assert QueryResult("http://127.0.0.1:99999", "nonsense").cluster is None


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, str]:
    directory = tmp_path_factory.mktemp("tls")
    cert, key = str(directory / "cert.pem"), str(directory / "key.pem")
    write_certificate(cert, key, ["127.0.0.1"], 1)
    return cert, key


class TestTls:
    def query(self, certificate: tuple[str, str], *flags: str, client_auth: bool = False) -> QueryResult:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*certificate)
        context.set_alpn_protocols(["h2", "http/1.1"])
        if client_auth:
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(certificate[0])
        listener, url = tcp()
        with peer(pages(HEADERS), listener, context):
            return QueryResult(url.replace("http:", "https:"), tls=config(*flags).peer_tls)

    def test_peer_certificate_from_trusted_ca_is_accepted(self, certificate: tuple[str, str]) -> None:
        result = self.query(certificate, f"--peer-trusted-ca-file={certificate[0]}", "--tls-max-version=TLS1.2")
        assert result.cluster == CLUSTER

    def test_untrusted_peer_certificate_is_rejected(self, certificate: tuple[str, str]) -> None:
        result = self.query(certificate)
        assert result.cluster is None
        assert "certificate verify failed" in result.errors[0]

    def test_peer_auto_tls_skips_certificate_verification(self, certificate: tuple[str, str]) -> None:
        cert, key = certificate
        tls = dataclasses.replace(
            config("--peer-auto-tls").peer_tls,
            cert_file=cert,
            key_file=key,
            client_cert_file=cert,
            client_key_file=key,
        )
        listener, url = tcp()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(cert, key)
        with peer(pages(HEADERS), listener, context):
            assert QueryResult(url.replace("http:", "https:"), tls=tls).cluster == CLUSTER

    def test_query_presents_peer_client_certificate(self, certificate: tuple[str, str]) -> None:
        cert, key = certificate
        trust = f"--peer-trusted-ca-file={cert}"
        assert self.query(certificate, trust, client_auth=True).cluster is None
        client_flags = (f"--peer-client-cert-file={cert}", f"--peer-client-key-file={key}")
        assert self.query(certificate, trust, *client_flags, client_auth=True).cluster == CLUSTER

    def test_peer_certificate_must_match_allowed_cn_or_hostname(self, certificate: tuple[str, str]) -> None:
        trust = f"--peer-trusted-ca-file={certificate[0]}"
        assert self.query(certificate, trust, "--peer-cert-allowed-hostname=127.0.0.1").cluster == CLUSTER
        result = self.query(certificate, trust, "--peer-cert-allowed-cn=somebody")
        assert result.cluster is None
        assert result.errors == ["the certificate's common name is missing, which is not allowed"]

    def test_empty_certificate_file_raises(self, tmp_path: Path) -> None:
        (tmp_path / "x").touch()
        files = (f"--peer-cert-file={tmp_path / 'x'}", f"--peer-key-file={tmp_path / 'x'}")
        with pytest.raises(OSError, match="there is no certificate in it"):
            QueryResult("https://127.0.0.1:1", tls=config(*files).peer_tls)


@pytest.mark.parametrize(
    ("release", "expected"),
    [("0.1.0", True), ("0.4.0", True), ("0.30.9", True), ("0.31.0", False), ("0.100.0", False), ("1.0.0", False)]
    + [(text, False) for text in ("", "0.1", "x.y.z", "0.1." + "9" * 5000)],
    ids=lambda value: str(value)[:10],
)
def test_only_releases_before_0_31_are_too_old(release: str, expected: bool) -> None:
    assert is_too_old(release) is expected
