"""The HTTP client for peer endpoints (bootstrap, corruption checks), with time and size limits on each response.

Import it lazily: its library costs 2.6 MiB that the supervisor does not otherwise need.
"""

import http.client
import ssl
from collections.abc import Sequence

from kvorum.base.net.http import Connection
from kvorum.base.net.urls import Url, parse_url
from kvorum.base.telemetry.log import Level, Logger
from kvorum.node.config import PeerTls
from kvorum.node.corruption import KEYSPACE_HASH_PATH, PeerHash, pack_hash_request, read_hash_response
from kvorum.node.remote.remote_cluster import (
    CLUSTER_ID_HEADER,
    KVORUM_VERSION_HEADER,
    QUOTA_HEADER,
    REQUIRES_HEADER,
    RemoteCluster,
    incompatibility,
    read_cluster_id,
    read_members,
    read_quota_use,
)
from kvorum.node.tls import client_context


def fetch_cluster(
    urls: Sequence[str], tls: PeerTls, timeout_s: float, log: Logger, log_level: Level
) -> RemoteCluster | None:
    """Returns the cluster as described by the first peer URL that responds, or None.

    Each gets `timeout_s`; failures are logged at level `log_level`. Raises OSError for unusable TLS files.
    """
    context = _context(tls, urls)
    for url in urls:
        try:
            return _fetch_from_peer(connection_to(parse_url(url), context, timeout_s, tls.local_host), timeout_s)
        except (OSError, ValueError, OverflowError, http.client.HTTPException) as error:
            reason = str(error) or type(error).__name__
            log.log(log_level, "failed to get cluster response", address=f"{url}/members", error=reason)
    return None


def fetch_hash(
    url: str, cluster_id: int, revision: int, tls: PeerTls, timeout_s: float, keyspace_id: int = 0
) -> PeerHash | str:
    """Fetches a peer's hash at a revision, or its error. Raises OSError, ValueError and HTTPException."""
    connection = connection_to(parse_url(url), _context(tls, [url]), timeout_s, tls.local_host)
    with connection.deadline(timeout_s):
        headers = {"Content-Type": "application/json", CLUSTER_ID_HEADER: f"{cluster_id:x}"}
        path = f"{KEYSPACE_HASH_PATH}?id={keyspace_id:x}" if keyspace_id else "/members/hashkv"
        response, body = connection.send_request(path, pack_hash_request(revision), headers)
        return read_hash_response(response.status, body)


def _context(tls: PeerTls, urls: Sequence[str]) -> ssl.SSLContext | None:
    """None if all URLs are plain: a context may hold the system CA bundle, which takes megabytes and 50 ms to load."""
    if all(url.startswith(("http:", "unix:")) for url in urls):
        return None
    context = client_context(tls)
    context.set_alpn_protocols(["http/1.1"])
    return context


def _fetch_from_peer(connection: Connection, timeout_s: float) -> RemoteCluster:
    with connection.deadline(timeout_s):
        headers, members_body = connection.get("/members")
        cluster_id = read_cluster_id(headers.get(CLUSTER_ID_HEADER, ""))
        members = read_members(members_body)
        _, versions = connection.get("/version")
        release = headers.get(KVORUM_VERSION_HEADER)
        reason = incompatibility(release, versions, headers.get(REQUIRES_HEADER, ""))
        quota_use = read_quota_use(headers.get(QUOTA_HEADER, ""))
        return RemoteCluster(cluster_id, members, reason, quota_use, release or "")


def connection_to(url: Url, context: ssl.SSLContext | None, timeout_s: float, local_host: str = "") -> Connection:
    address = url.socket_path if url.is_unix else (url.address[0], int(url.address[1] or "0"))
    return Connection(address, timeout_s, context if url.is_secure else None, local_host=local_host)
