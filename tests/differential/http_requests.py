"""Sends HTTP requests to one side of a comparison."""

import http.client
import json
from typing import Any

from tests.differential.side import Side
from tests.waiting import DEADLINE_S


class HttpResponse:
    """A fully read HTTP response."""

    def __init__(self, response: http.client.HTTPResponse) -> None:
        self.status, self.headers, self.body = response.status, response.headers, response.read()

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def error(self) -> tuple[int, int, str]:
        """(HTTP status, gRPC code, message)."""
        return self.status, self.json["code"], self.json["message"]


def http_request(
    api: Side, path: str, body: Any = None, *, method: str = "POST", headers: dict[str, str] | None = None
) -> HttpResponse:
    """Sends one request. A string `body` is sent unchanged, anything else as JSON."""
    connection = http.client.HTTPConnection(api.address, timeout=DEADLINE_S)
    try:
        data = body if isinstance(body, str | None) else json.dumps(body)
        connection.request(method, path, data, headers or {})
        return HttpResponse(connection.getresponse())
    finally:
        connection.close()
