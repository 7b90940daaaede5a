"""The HTTP client of the v2 discovery service (see `v2_registry`). Its errors never contain the URL."""

import base64
import http.client
from collections.abc import Mapping
from typing import Final
from urllib.parse import SplitResult, unquote_to_bytes, urlencode, urlsplit

from kvorum.base.net.urls import Url
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire import tls as wire
from kvorum.node.config import V2Discovery
from kvorum.node.remote.remote_http import connection_to
from kvorum.node.start.v2_registry import Reply, Unreachable

WATCH_TIMEOUT_S: Final = 30.0
"""A watch is renewed after this time, because a connection can be lost without notice."""


class RegistryClient:
    """A `Service` with one connection per request."""

    def __init__(self, discovery: V2Discovery, log: Logger) -> None:
        """Raises UnusableFile for a TLS file."""
        self._url = urlsplit(discovery.url)
        self._proxy = urlsplit(discovery.proxy_url) if discovery.proxy_url else None
        self._timeout_s = discovery.request_timeout_s
        self._context = wire.client_context(
            ca=discovery.ca_file,
            certificate=discovery.cert_file,
            key=discovery.key_file,
            verify=not discovery.insecure_skip_tls_verify,
            alpn=wire.HTTP1_ALPN,
        )
        proxy_field = {"proxy": str(_origin(self._proxy))} if self._proxy else {}
        log.info("using the v2 discovery service", service=str(_origin(self._url)), **proxy_field)

    def get(self, path: str) -> Reply:
        return self._request("GET", path, "", self._timeout_s)

    def put(self, path: str, form: Mapping[str, str]) -> Reply:
        return self._request("PUT", path, urlencode(form), self._timeout_s)

    def watch(self, index: int) -> Reply | None:
        try:
            return self._request("GET", f"?wait=true&recursive=true&waitIndex={index}", "", WATCH_TIMEOUT_S)
        except Unreachable as error:
            if isinstance(error.__cause__, TimeoutError):
                return None
            raise

    def _request(self, method: str, path: str, form: str, timeout_s: float) -> Reply:
        url, proxy = self._url, self._proxy
        host = url.netloc.rpartition("@")[2]
        target = "/" + (url.path.rstrip("/") + path).lstrip("/")
        headers = {"Host": host, **_basic_auth_header("Authorization", url)}
        if form:
            headers["Content-Type"] = "application/x-www-form-urlencoded"
        connection = connection_to(_origin(proxy or url), self._context, timeout_s)
        if proxy and url.scheme == "https":
            connect_headers = {"Host": _origin(url).host, **_basic_auth_header("Proxy-Authorization", proxy)}
            connection.tunnel(url.hostname or "", url.port or 443, self._context, connect_headers)
        elif proxy:
            target = f"http://{host}{target}"
            headers |= _basic_auth_header("Proxy-Authorization", proxy)
        try:
            with connection.deadline(timeout_s):
                response, body = connection.send_request(target, form.encode(), headers, method)
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise Unreachable(str(error)[:200] or type(error).__name__) from error
        if response.length:
            raise Unreachable("the response is incomplete")
        return Reply(response.status, response.headers.get("X-Etcd-Index", ""), body)


def _origin(url: SplitResult) -> Url:
    host = url.hostname or ""
    port = url.port or (443 if url.scheme == "https" else 80)
    return Url(url.scheme, f"[{host}]:{port}" if ":" in host else f"{host}:{port}")


def _basic_auth_header(header: str, url: SplitResult) -> dict[str, str]:
    if url.username is None:
        return {}
    pair = unquote_to_bytes(f"{url.username}:{url.password or ''}")
    return {header: f"Basic {base64.b64encode(pair).decode()}"}
