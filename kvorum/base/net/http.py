"""The blocking HTTP/1.1 client connection. Import it lazily in servers: its library costs 2.6 MiB."""

import contextlib
import http.client
import socket
import ssl
import threading
from collections.abc import Iterator, Mapping
from typing import Final

from kvorum.base.net.tcp_keepalive import enable_keepalive
from kvorum.base.runtime.platforms import unix_family

RESPONSE_MAX_BYTES: Final = 1 << 20
"""Enough for a list of about 5,000 members."""


class _Response(http.client.HTTPResponse):
    """Can be closed although Ctrl-C has interrupted its constructor. Otherwise its finalizer prints a traceback."""

    fp = None  # type: ignore[assignment]


class Connection(http.client.HTTPConnection):
    """A connection to (host, port) or to a Unix socket's path, with TLS if there is a `context`.

    `timeout_s` applies to each socket operation. `local_host` is the source address, if it is of the server's family.
    """

    response_class = _Response

    def __init__(
        self,
        address: tuple[str, int] | str,
        timeout_s: float | None,
        context: ssl.SSLContext | None = None,
        *,
        server_name: str = "",
        local_host: str = "",
        keepalive: bool = False,
    ) -> None:
        if context is not None:
            self.default_port = http.client.HTTPS_PORT  # which the Host header omits
        host, port = ("localhost", self.default_port) if isinstance(address, str) else address
        local = (local_host, 0) if local_host and (":" in local_host) == (":" in host) else None
        super().__init__(host, port, timeout=timeout_s, source_address=local)
        self._address = address
        self._local = local
        self.dial_host = ""
        """An address to connect to without resolving the host."""
        self._context = context
        self._server_name = server_name or host
        self._keepalive = keepalive
        self._connected_socket: socket.socket | None = None  # `sock` is None while a response that closes it is read
        self._is_aborted = False

    def tunnel(self, host: str, port: int, context: ssl.SSLContext, headers: Mapping[str, str]) -> None:
        """Uses this connection's server as an HTTP proxy, with these CONNECT headers, to reach a TLS server."""
        self.set_tunnel(host, port, headers)
        self._server_name, self._context = host, context

    def connect(self) -> None:
        if isinstance(self._address, str):
            self.sock = socket.socket(unix_family())
            self.sock.settimeout(self.timeout)
            self.sock.connect(self._address)
        else:
            if self.dial_host:
                self.sock = socket.create_connection((self.dial_host, self.port), self.timeout, self._local)
            else:
                super().connect()
            if self._keepalive:
                enable_keepalive(self.sock)
        if self._is_aborted:
            raise TimeoutError("timed out")
        if self._context is not None:
            self.sock = self._context.wrap_socket(self.sock, server_hostname=self._server_name)
        self._connected_socket = self.sock

    @contextlib.contextmanager
    def deadline(self, timeout_s: float) -> Iterator[None]:
        """Applies one deadline to all enclosed requests, then closes the connection."""
        timer = threading.Timer(timeout_s, self._abort)
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
            timer.join()  # this process may fork later, so leave no thread running
            self.close()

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
        except OSError, http.client.HTTPException:
            if not self._is_aborted:
                raise
        if self._is_aborted:  # the body may be truncated
            raise TimeoutError("timed out")
        if len(body) > RESPONSE_MAX_BYTES:
            raise ValueError(f"the response exceeds {RESPONSE_MAX_BYTES} bytes")
        return response, body

    def _abort(self) -> None:
        """Aborts from another thread. The socket timeout is per read, so a peer could trickle data indefinitely."""
        self._is_aborted = True
        sock = self.sock or self._connected_socket
        if sock is not None:
            with contextlib.suppress(OSError):  # already closed
                sock.shutdown(socket.SHUT_RDWR)
