"""The HTTP client for peer endpoints (bootstrap, corruption checks), with time and size limits on each response.

Import it lazily: its library costs 2.6 MiB that the supervisor does not otherwise need.
"""

import contextlib
import http.client
import socket
import ssl
import threading
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from kvorum.node.config import PeerTls
from kvorum.node.corruption import KEYSPACE_HASH_PATH, PeerHash, pack_hash_request, read_hash_response
from kvorum.node.start.remote_cluster import (
    CLUSTER_ID_HEADER,
    KVORUM_VERSION_HEADER,
    REQUIRES_HEADER,
    RemoteCluster,
    incompatibility,
    read_cluster_id,
    read_members,
)
from kvorum.node.tls import client_context
from kvorum.telemetry.log import Level, Logger
from kvorum.urls import Url, parse_url

RESPONSE_MAX_BYTES: Final = 1 << 20
"""Enough for about 5,000 members."""


def fetch_cluster(
    urls: Iterable[str], tls: PeerTls, timeout_s: float, log: Logger, log_level: Level
) -> RemoteCluster | None:
    """Returns the cluster as described by the first peer URL that responds, or None.

    Each gets `timeout_s`; failures are logged at level `log_level`. Raises OSError for unusable TLS files.
    """
    context = _context(tls)
    for url in urls:
        try:
            return _fetch_from_peer(Connection(parse_url(url), context, timeout_s, tls.local_host), timeout_s)
        except (OSError, ValueError, OverflowError, http.client.HTTPException) as error:
            reason = str(error) or type(error).__name__
            log.log(log_level, "failed to get cluster response", address=f"{url}/members", error=reason)
    return None


def fetch_hash(
    url: str, cluster_id: int, revision: int, tls: PeerTls, timeout_s: float, keyspace_id: int = 0
) -> PeerHash | str:
    """Fetches a peer's hash at a revision, or its error. Raises OSError, ValueError and HTTPException."""
    connection = Connection(parse_url(url), _context(tls), timeout_s, tls.local_host)
    with with_deadline(connection, timeout_s):
        headers = {"Content-Type": "application/json", CLUSTER_ID_HEADER: f"{cluster_id:x}"}
        path = f"{KEYSPACE_HASH_PATH}?id={keyspace_id:x}" if keyspace_id else "/members/hashkv"
        response, body = connection.send_request(path, pack_hash_request(revision), headers)
        return read_hash_response(response.status, body)


def _context(tls: PeerTls) -> ssl.SSLContext:
    context = client_context(tls)
    context.set_alpn_protocols(["http/1.1"])
    return context


def _fetch_from_peer(connection: "Connection", timeout_s: float) -> RemoteCluster:
    with with_deadline(connection, timeout_s):
        headers, members_body = connection.get("/members")
        cluster_id = read_cluster_id(headers.get(CLUSTER_ID_HEADER, ""))
        members = read_members(members_body)
        _, versions = connection.get("/version")
        reason = incompatibility(headers.get(KVORUM_VERSION_HEADER), versions, headers.get(REQUIRES_HEADER, ""))
        return RemoteCluster(cluster_id, members, reason)


@contextlib.contextmanager
def with_deadline(connection: "Connection", timeout_s: float) -> Iterator[None]:
    """Applies one deadline to all enclosed requests, then closes the connection."""
    timer = threading.Timer(timeout_s, connection.abort)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()  # this process forks later, so leave no thread running
        connection.close()


class Connection(http.client.HTTPConnection):
    """An HTTP connection to a URL, over TCP or a Unix socket, with optional TLS."""

    def __init__(self, url: Url, context: ssl.SSLContext, timeout_s: float, local_host: str = "") -> None:
        """`local_host` is the source address, if it is set and of the peer's address family."""
        host, port = ("localhost", "0") if url.is_unix else url.address
        local = (local_host, 0) if local_host and (":" in local_host) == (":" in host) else None
        super().__init__(host, int(port or "0"), timeout=timeout_s, source_address=local)
        self._url = url
        self._context = context
        self._connected_socket: socket.socket | None = None  # `sock` is None while a response that closes it is read
        self._is_aborted = False
        self._tls_host = host if url.is_secure else None

    def tunnel(self, url: Url, headers: Mapping[str, str]) -> None:
        """Uses this connection's server as an HTTP proxy, with these CONNECT headers, to reach an https URL."""
        host, port = url.address
        self.set_tunnel(host, int(port), {"Host": url.host, **headers})
        self._tls_host = host

    def connect(self) -> None:
        """See HTTPConnection; it is called with the first request."""
        url = self._url
        if url.is_unix:
            self.sock = socket.socket(socket.AF_UNIX)
            self.sock.settimeout(self.timeout)
            self.sock.connect(url.socket_path)
        else:
            super().connect()
        if self._is_aborted:
            raise TimeoutError("timed out")
        if self._tls_host is not None:
            self.sock = self._context.wrap_socket(self.sock, server_hostname=self._tls_host)
        self._connected_socket = self.sock

    def get(self, path: str) -> tuple[http.client.HTTPMessage, bytes]:
        """Returns the response headers and body. Raises OSError, HTTPException and ValueError."""
        response, body = self.send_request(path)
        if response.status != 200:
            raise ValueError(f"status {response.status}")
        return response.headers, body

    def send_request(
        self, path: str, request_body: bytes = b"", headers: Mapping[str, str] | None = None, method: str = "GET"
    ) -> tuple[http.client.HTTPResponse, bytes]:
        """Sends a request; returns the response and its body. Raises OSError, HTTPException and ValueError."""
        try:
            self.request(method, path, request_body or None, dict(headers or {}))
            with self.getresponse() as response:
                body = response.read(RESPONSE_MAX_BYTES + 1)
        except (OSError, http.client.HTTPException):
            if not self._is_aborted:
                raise
        if self._is_aborted:  # the body may be truncated
            raise TimeoutError("timed out")
        if len(body) > RESPONSE_MAX_BYTES:
            raise ValueError(f"the response exceeds {RESPONSE_MAX_BYTES} bytes")
        return response, body

    def abort(self) -> None:
        """Aborts from another thread. The socket timeout is per read, so a peer could trickle data indefinitely."""
        self._is_aborted = True
        sock = self.sock or self._connected_socket
        if sock is not None:
            with contextlib.suppress(OSError):  # already closed
                sock.shutdown(socket.SHUT_RDWR)
