"""The ping with which a gateway checks a member or proxy, without credentials.

It is plaintext, also on a TLS port, and is repeated on one connection. A probe that needs a new connection would wait
in the accept queue during a reconnect storm, and make a busy server look dead. The ping is valid HTTP, so a server that
does not know it rejects it cleanly.
"""

from typing import Final

PING: Final = b"GET /kvorum/ping HTTP/1.1\r\nHost: kvorum\r\n\r\n"
CAPACITY_PING: Final = b"GET /kvorum/ping?capacity HTTP/1.1\r\nHost: kvorum\r\n\r\n"
"""A ping that also allows the response FULL, which an older gateway would take for a server without pings."""
PINGS: Final = (PING, CAPACITY_PING)

READY: Final = b"HTTP/1.1 200 Ready\r\nContent-Length: 0\r\n\r\n"
NOT_READY: Final = b"HTTP/1.1 503 Not Ready\r\nContent-Length: 0\r\n\r\n"
"""From a member without a leader, or from a proxy without a member that has one."""
FULL: Final = b"HTTP/1.1 429 Full\r\nContent-Length: 0\r\n\r\n"
"""From a server that is ready, but short of memory for new connections, or about to stop."""
