"""A small HTTP client for the v2 API."""

import base64
import json as jsonlib
import ssl
from http.client import HTTPConnection, HTTPMessage, HTTPSConnection
from typing import NamedTuple
from urllib.parse import urlencode

FLAGS = {"enable-v2": "true"}


class Response(NamedTuple):
    status: int
    headers: HTTPMessage
    body: bytes

    @property
    def json(self):
        return jsonlib.loads(self.body)

    @property
    def index(self):
        return int(self.headers["X-Etcd-Index"])


class Watch:
    """An open response, whose headers have arrived."""

    def __init__(self, connection):
        self.connection = connection
        self.response = connection.getresponse()
        self.status, self.headers = self.response.status, self.response.headers

    def next(self):
        """The next event, or None at the end of the response."""
        line = self.response.readline()
        return jsonlib.loads(line) if line else None

    def close(self):
        self.response.close()
        self.connection.close()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()


class V2:
    """Paths are below /v2. `tls` is an SSLContext or a `kvorum.TLS`, and `auth` a user and a password."""

    def __init__(self, address, tls=None, auth=None, timeout=30):
        self.address, self.auth, self.timeout = address, auth, timeout
        if tls is not None and not isinstance(tls, ssl.SSLContext):
            files, tls = tls, ssl.create_default_context(cafile=tls.ca)
            if files.certificate:
                tls.load_cert_chain(files.certificate, files.key)
        self.tls = tls
        self._connection = self._connect()

    def _connect(self):
        if self.tls is None:
            return HTTPConnection(self.address, timeout=self.timeout)
        return HTTPSConnection(self.address, timeout=self.timeout, context=self.tls)

    def _send(self, connection, method, path, params, body=None, headers=None):
        headers = dict(headers or {})
        if self.auth is not None:
            headers["Authorization"] = "Basic " + base64.b64encode(":".join(self.auth).encode()).decode()
        query = params if isinstance(params, str) else urlencode(params or {})
        path = path if path.startswith("/v2/") else "/v2/" + path.removeprefix("/")
        connection.request(method, path + (f"?{query}" if query else ""), body, headers)

    def call(self, method, path, params=None, form=None, json=None, body=None, headers=None):
        if form is not None:
            body = form if isinstance(form, bytes) else urlencode(form)
            headers = {"Content-Type": "application/x-www-form-urlencoded", **(headers or {})}
        elif json is not None:
            body, headers = jsonlib.dumps(json), {"Content-Type": "application/json", **(headers or {})}
        try:
            self._send(self._connection, method, path, params, body, headers)
            response = self._connection.getresponse()
            return Response(response.status, response.headers, response.read())
        except BaseException:
            self._connection.close()  # the next call reconnects
            raise

    def open(self, path, params=None):
        """Starts a watch on a connection of its own."""
        connection = self._connect()
        try:
            self._send(connection, "GET", path, {"wait": "true", **(params or {})})
            return Watch(connection)
        except BaseException:
            connection.close()
            raise

    def set(self, key, value="", **fields):
        return self.call("PUT", f"keys{key}", form={"value": value, **fields})

    def get(self, key, **params):
        return self.call("GET", f"keys{key}", params)

    def delete(self, key, **params):
        return self.call("DELETE", f"keys{key}", params)

    def close(self):
        self._connection.close()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()
