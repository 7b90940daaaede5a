"""Certificate checks in programs that replace parts of `ssl`, and on hosts that lack optional interfaces."""

import errno
import os
import socket
import ssl
import sys
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import pytest

from kvorum import TLS
from kvorum.base.wire.tls import checks, client_context, server_context
from kvorum.base.wire.tls.causes import CLIENT
from kvorum.base.wire.tls.checks import find_problems
from kvorum.base.wire.tls.guard import PeerPolicy
from kvorum.tools.scrape import http_context, read_metrics
from tests.commands import output
from tests.kvorum.client.secure import secure_server
from tests.node.raft.peers.certificates import Authority
from tests.servers import SUBJECT
from tests.waiting import DEADLINE_S

EVENTLET = "import eventlet; eventlet.monkey_patch()\n"
GEVENT = "import gevent.monkey; gevent.monkey.patch_all()\n"
TRUSTSTORE = "import truststore; truststore.inject_into_ssl()\n"
PATCHES = {
    "eventlet": EVENTLET,
    "gevent": GEVENT,
    "truststore": TRUSTSTORE,
    "pip": "from pip._vendor " + TRUSTSTORE,
    "truststore+eventlet": TRUSTSTORE + EVENTLET,
    "gevent+truststore": GEVENT + TRUSTSTORE,
    "generic": """
import ssl
class Context(ssl.SSLContext):
    sslsocket_class = property(lambda _: ssl.SSLSocket, lambda *_: None)
    sslobject_class = property(lambda _: ssl.SSLObject, lambda *_: None)
ssl.SSLContext = Context
""",
}

SETUP = """
import asyncio, os, socket, sys
from kvorum import TLS, AsyncClient, Client, etcd3
from kvorum.base.wire.tls import client_context
from kvorum.base.wire.tls.guard import PeerPolicy
from kvorum.tools.scrape import http_context, read_metrics

port, timeout, ca, certificate, key, other_ca = int(sys.argv[1]), float(sys.argv[2]), *sys.argv[3:]
os.environ["SSL_CERT_FILE"] = ca  # A context with another CA must not trust the system's too.
tls = TLS(ca, certificate, key)
early_context = tls.context()

def error_of(function, *arguments):
    try:
        function(*arguments)
    except Exception as error:
        return str(error)
    raise AssertionError(f"{function} has accepted the server")

def rejected(cause, function, *arguments):
    assert cause in (error := error_of(function, *arguments)), (function, error)

def check(dial):
    # A client redials until its timeout, which on a busy machine may precede the first handshake.
    short_timeout = 0.1
    while "certificate is not valid for" not in (error := error_of(dial, "localhost", short_timeout)):
        short_timeout *= 2
        assert short_timeout < timeout, (dial, error)
    dial("127.0.0.1", timeout)

def put(host, timeout):
    with Client(f"{host}:{port}", tls=tls, timeout=timeout) as db:
        db.put(host, "v")
        assert db.get("localhost") is None
"""

ALL_DIALERS = """
def watch_and_lock(host, timeout):
    with Client(f"{host}:{port}", tls=tls, timeout=timeout) as db, db.lock("first"), db.watch("w") as watch:
        with Client(f"{host}:{port}", tls=tls, timeout=timeout) as other, other.lock("second"):
            other.put("w", "v" * 200_000)
        assert len(watch.next(timeout).events[0].text) == 200_000

def async_put(host, timeout):
    async def main():
        async with AsyncClient(f"{host}:{port}", tls=tls, timeout=timeout) as db:
            await db.put(host, "v")
    asyncio.run(main())

def etcd3_put(host, timeout):
    with etcd3.client(host, port, ca_cert=ca, cert_cert=certificate, cert_key=key, timeout=timeout) as client:
        client.put(host, "v")

def http_get(host, _, tls=tls):
    read_metrics(f"{host}:{port}", http_context(tls), timeout)

def late_connect(host, _):
    with early_context.wrap_socket(socket.socket(), server_hostname=host) as secure:
        secure.connect(("127.0.0.1", port))

def deferred(context, host):
    return context.wrap_socket(socket.create_connection(("127.0.0.1", port)), False, False, True, host)

for dial in (async_put, watch_and_lock, etcd3_put, http_get, late_connect, put):
    check(dial)
rejected("certificate verify failed", http_get, "127.0.0.1", timeout, tls._replace(ca=other_ca))
guarded = client_context(ca=ca, certificate=certificate, key=key, guard=PeerPolicy(common_names=["other"]))
for context, host, cause in ((early_context, "localhost", "not valid for"), (guarded, "127.0.0.1", "not allowed")):
    with deferred(context, host) as secure:
        for method in (secure.sendall, secure.send, secure.write, secure.recv_into):
            rejected(cause, method, bytearray(1))
        rejected(cause, secure.recv, 1)
"""


@pytest.fixture(scope="module")
def pems(tmp_path_factory):
    """A certificate that names only 127.0.0.1, its key and its CA."""
    authority = Authority(tmp_path_factory.mktemp("pems"), "ca")
    return authority.certificate("member", ["127.0.0.1"]), authority.file


@pytest.fixture(scope="module")
def run_program(tmp_path_factory, pems):
    folder, (pair, ca) = tmp_path_factory.mktemp("member"), pems
    with secure_server(SUBJECT, folder, pair, ca) as server:
        server.start()
        port, other_ca = server.address.rpartition(":")[2], Authority(folder, "other").file
        arguments = list(map(str, (port, DEADLINE_S, ca, pair.certificate, pair.key, other_ca)))
        yield lambda program: output([sys.executable, "-W", "ignore", "-c", program, *arguments])


@pytest.mark.live
@pytest.mark.real_exec
@pytest.mark.smoke
def test_client_under_eventlet_writes_only_to_a_matching_host(run_program):
    run_program(EVENTLET + SETUP + "check(put)")


@pytest.mark.live
@pytest.mark.real_exec
@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("is_late", [False, True], ids=["before_import", "after_import"])
@pytest.mark.parametrize("library", PATCHES)
def test_every_dialer_checks_the_server_under_a_replacement(run_program, library, is_late):
    if library == "pip" and not (find_spec("pip") and find_spec("pip._vendor.truststore")):
        pytest.skip("this pip has no copy of truststore")
    run_program((SETUP + PATCHES[library] if is_late else PATCHES[library] + SETUP) + ALL_DIALERS)


@pytest.mark.live
@pytest.mark.real_exec
@pytest.mark.slow
def test_member_with_truststore_accepts_only_clients_of_its_ca(tmp_path, monkeypatch, pems):
    (pair, ca), system_ca = pems, Authority(tmp_path, "system")
    stranger = system_ca.certificate("stranger")
    (tmp_path / "sitecustomize.py").write_text(TRUSTSTORE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("SSL_CERT_FILE", str(system_ca.file))
    with secure_server(SUBJECT, tmp_path, pair, ca) as server:
        server.start()
        assert read_metrics(server.address, http_context(TLS(ca, pair.certificate, pair.key)), DEADLINE_S)
        with pytest.raises(OSError, match=r"unknown ca|reset|EOF|Broken pipe"):
            read_metrics(server.address, http_context(TLS(ca, stranger.certificate, stranger.key)), DEADLINE_S)


@pytest.mark.live
@pytest.mark.real_exec
@pytest.mark.slow
def test_context_class_without_the_original_base_is_named():
    program = """
import ssl, kvorum
ssl.SSLContext = type("Foreign", (), {})
try:
    kvorum.TLS().context()
except OSError as error:
    raise SystemExit(str(error))
"""
    assert "replaced by <class '__main__.Foreign'>" in output([sys.executable, "-c", program], status=1)


def test_unknown_socket_class_is_rejected(monkeypatch, pems):
    monkeypatch.setattr(ssl, "SSLSocket", type("Foreign", (ssl.SSLSocket,), {}))
    with socket.socket() as sock, pytest.raises(ssl.SSLError, match=r"SSLSocket has been replaced by .*Foreign"):
        client_context(ca=pems[1]).wrap_socket(sock, server_hostname="localhost")


@pytest.mark.parametrize("method", ["wrap_socket", "wrap_bio"])
def test_method_that_delegates_to_another_context_is_rejected(monkeypatch, pems, method):
    delegate = getattr(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), method)
    monkeypatch.setattr(ssl.SSLContext, method, lambda _, *args, **kwargs: delegate(*args, **kwargs))
    with socket.socket() as sock:
        arguments = [sock] if method == "wrap_socket" else [ssl.MemoryBIO(), ssl.MemoryBIO()]
        with pytest.raises(ssl.SSLError, match=f"{method} has been replaced"):
            getattr(client_context(ca=pems[1]), method)(*arguments, server_hostname="localhost")


@pytest.mark.parametrize("name", ["OP_NO_RENEGOTIATION", "VERIFY_X509_PARTIAL_CHAIN"])
def test_handshake_succeeds_without_an_optional_constant(monkeypatch, pems, name):
    pair, ca = pems
    monkeypatch.delattr(ssl, name)
    assert not find_problems(CLIENT, pair.certificate, pair.key, ca)


def test_missing_chain_methods_fail_only_a_check_that_needs_them(monkeypatch, pems):
    class WithoutChains:
        def __init__(self, session):
            self.session = session

        def __getattr__(self, name):
            if name.endswith("_chain"):
                raise AttributeError(name)
            return getattr(self.session, name)

    (pair, ca), wrap = pems, ssl.SSLContext._wrap_bio
    monkeypatch.setattr(ssl.SSLContext, "_wrap_bio", lambda *args, **kwargs: WithoutChains(wrap(*args, **kwargs)))
    assert not find_problems(CLIENT, pair.certificate, pair.key, ca)
    monkeypatch.setattr(checks, "server_context", partial(server_context, guard=PeerPolicy(revoked={1})))
    assert "lacks get_verified_chain" in find_problems(CLIENT, pair.certificate, pair.key, ca)[0]


@pytest.mark.parametrize("failure", ["ENOSYS", "EPERM", "no /proc"])
def test_unusual_layout_loads_in_a_sandbox(tmp_path, monkeypatch, pems, failure):
    def deny(_):
        raise OSError(getattr(errno, failure), failure)

    def without_proc(function):
        def call(*args, **kwargs):
            if any(str(argument).startswith("/proc/") for argument in args):
                raise FileNotFoundError(errno.ENOENT, failure)
            return function(*args, **kwargs)

        return call

    (pair, ca), spaced = pems, tmp_path / "spaced.pem"
    spaced.write_bytes(pair.certificate.read_bytes().replace(b"\n", b"\n\n"))
    if failure == "no /proc":
        monkeypatch.setattr(Path, "write_bytes", without_proc(Path.write_bytes))
        monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", without_proc(ssl.SSLContext.load_cert_chain))
    else:
        monkeypatch.setattr(os, "memfd_create", deny, raising=False)
    assert not find_problems(CLIENT, spaced, pair.key, ca)
