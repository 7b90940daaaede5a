"""Runs `kvorumctl console`, and calls it as its pages do."""

import json
import signal
import subprocess
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from urllib.parse import urlsplit

from tests.commands import kvorumctl_command
from tests.waiting import DEADLINE_S


class Console:
    def __init__(self, url):
        self.url, self.port, self.secret = url, urlsplit(url).port, url.partition("#secret=")[2]
        self.origin = f"http://127.0.0.1:{self.port}"

    @contextmanager
    def open(self, path, body=None, **headers):
        headers = {"kvorum_console_secret": self.secret} | headers
        headers = {name.replace("_", "-"): value for name, value in headers.items() if value is not None}
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=2 * DEADLINE_S)) as connection:
            connection.request(*(("GET", path) if body is None else ("POST", path, json.dumps(body))), headers=headers)
            with connection.getresponse() as response:
                yield response

    def status(self, path, body=None, **headers):
        with self.open(path, body, **headers) as response:
            return response.status

    def json(self, path, body=None, **headers):
        with self.open(path, body, **headers) as response:
            return json.load(response)


@contextmanager
def running_console(server, flags="", program=None, stop=signal.SIGINT, port=0):
    """Also asserts that the command exits cleanly, and prints nothing but the URL and its hint."""
    command = kvorumctl_command(server, f"{flags} console --port={port}")
    command[:1] = program or command[:1]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            url = process.stdout.readline().strip()
            assert url, process.stderr.read()
            yield (console := Console(url))
            process.send_signal(stop)
            output, errors = process.communicate(timeout=DEADLINE_S)
        finally:
            process.kill()
    assert (process.returncode, output, errors.count("\n")) == (0, "", 3), errors
    assert f"ssh -N -L 127.0.0.1:{console.port}:" in errors and console.secret not in errors
