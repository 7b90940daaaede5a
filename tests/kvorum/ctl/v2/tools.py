"""Runs v2 command lines through kvorumctl and the real etcdctl. Every run names its endpoints."""

import io
import os
import shlex
import subprocess
import threading
from contextlib import ExitStack, closing, contextmanager, redirect_stderr, redirect_stdout
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from unittest import mock

from kvorum.ctl.v2 import commands, main
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import wait_until
from tests.clients.etcdctl import environment
from tests.kvorum.ctl.side_by_side import ETCDCTL
from tests.node.raft.peers.certificates import Authority
from tests.servers import COMMON_FLAGS
from tests.v2 import FLAGS
from tests.waiting import DEADLINE_S

TIMEOUTS = "--timeout 30s --total-timeout 30s "
"""The defaults of 2 s and 5 s are too short for a busy machine. A command line's own flags come later, and win."""


class CommandResult(NamedTuple):
    status: int
    out: str
    error: str


def variables_for(url, extra=None):
    return {**environment(), "ETCDCTL_API": "2", "ETCDCTL_ENDPOINTS": url, **(extra or {})}


def in_process(run, root, line, variables, stdin=b""):
    """Runs a command line in this process, because interpreter start-up would dominate these tests' time."""
    out, error = (io.TextIOWrapper(io.BytesIO(), "utf-8", "surrogateescape", write_through=True) for _ in range(2))
    with (
        mock.patch.dict(os.environ, variables, clear=True),
        mock.patch("sys.stdin", io.TextIOWrapper(io.BytesIO(stdin))),
        redirect_stdout(out),
        redirect_stderr(error),
    ):
        status = run(root, shlex.split(line))
    return CommandResult(status, out.buffer.getvalue().decode(), error.buffer.getvalue().decode())


def run_kvorumctl(url, line, stdin=b"", variables=None):
    return in_process(main.run, commands.ROOT, TIMEOUTS + line, variables_for(url, variables), stdin)


def run_etcdctl(url, line, stdin=b"", variables=None):
    result = subprocess.run(
        [*ETCDCTL, *shlex.split(TIMEOUTS + line)],
        input=stdin,
        env=variables_for(url, variables),
        capture_output=True,
        timeout=DEADLINE_S,
        check=False,
    )
    return CommandResult(result.returncode, result.stdout.decode(), result.stderr.decode())


class Running:
    """A command in the background, with its output in files."""

    def __init__(self, program, url, line, folder):
        folder.mkdir(exist_ok=True)
        self._out, self._error = folder / "out", folder / "error"
        with self._out.open("wb") as out, self._error.open("wb") as error:
            arguments = [*program, *shlex.split(TIMEOUTS + line)]
            self.process = subprocess.Popen(arguments, env=variables_for(url), stdout=out, stderr=error)

    @property
    def out(self):
        return self._out.read_text()

    @property
    def error(self):
        return self._error.read_text()

    def wait_for(self, text):
        wait_until(lambda: text in self.out or text in self.error, repr(text), DEADLINE_S)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()


@contextmanager
def secure_cluster(kind, folder, size, more_flags=None):
    """Members that require client certificates: (cluster, URLs, CA file, client's files)."""
    folder.mkdir()
    authority = Authority(folder, "ca")
    member, client = authority.certificate("member"), authority.certificate("client")
    files = {"cert-file": member.certificate, "key-file": member.key, "trusted-ca-file": authority.file}
    flags = {**COMMON_FLAGS, **FLAGS, "client-cert-auth": "true", **{name: str(file) for name, file in files.items()}}
    with closing(Cluster(kind, folder, size, flags | (more_flags or {}))) as cluster:
        urls = [f"https://{server.address}" for server in cluster.members]
        for server, url in zip(cluster.members, urls, strict=True):
            server.flags |= {"listen-client-urls": url, "advertise-client-urls": url}
        cluster.start()
        yield cluster, urls, authority.file, client


def http_response(status, body, index=1):
    return b"HTTP/1.1 %d X\r\nX-Etcd-Index: %d\r\nContent-Length: %d\r\n\r\n%b" % (status, index, len(body), body)


@contextmanager
def scripted_server(*replies):
    """A server that responds to successive requests with these bytes and then closes the connection. Yields (URL,
    requests). None means no response until the test ends."""
    requests, pending, finished = [], list(replies), threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def serve(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            requests.append(f"{self.command} {self.path}")
            data = pending.pop(0) if pending else b""
            if data is None:
                finished.wait(DEADLINE_S)
            else:
                self.wfile.write(data)

        do_GET = do_PUT = do_POST = do_DELETE = serve

    with ExitStack() as stack:
        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        for step in (thread.join, server.shutdown, finished.set):
            stack.callback(step)
        yield f"http://127.0.0.1:{server.server_port}", requests
