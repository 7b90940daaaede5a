"""Each way to dial matches the host: event loops, sockets, urllib and gevent."""

import asyncio
import socket
import sys

import pytest
import uvloop

from kvorum import TLS
from kvorum.base.net.http import Connection
from kvorum.base.wire.tls import server_context
from kvorum.gateway.balance import Endpoint
from kvorum.gateway.verify import verifier
from kvorum.tools.scrape import http_context, read_metrics
from tests.commands import output
from tests.gateway.backends import Backend
from tests.kvorum.base.wire.tls.matrix import IS_CA, Case, sign
from tests.waiting import DEADLINE_S

GOOD = ("a.etcd-headless", "a_b.etcd-headless.")
BAD = ("a.b.etcd-headless", "etcd-headless.", "127.0.0.1")


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    ca = sign(None, "ca", IS_CA)
    *pair, ca_file = Case([sign(ca, "a", hosts=["*.etcd-headless"])], [ca]).write(tmp_path_factory.mktemp("dial"))
    context = server_context(*pair)

    def serve(connection):
        try:
            with context.wrap_socket(connection, server_side=True) as secure:
                secure.recv(1)
        except OSError:  # the client has rejected it
            return

    with Backend(serve) as backend:
        yield ("127.0.0.1", backend.port), str(ca_file)


async def open_stream(address, ca, host):
    _, writer = await asyncio.open_connection(*address, ssl=TLS(ca).context(), server_hostname=host)
    writer.transport.abort()
    await asyncio.sleep(0)


def by_asyncio(*arguments):
    asyncio.run(open_stream(*arguments))


def by_uvloop(*arguments):
    uvloop.run(open_stream(*arguments))


def by_http(address, ca, host):
    connection = Connection(address, DEADLINE_S, http_context(TLS(ca)), server_name=host)
    connection.connect()
    connection.close()


def by_late_connect(address, ca, host):
    with TLS(ca).context().wrap_socket(socket.socket(), server_hostname=host) as secure:
        secure.connect(address)


def by_late_handshake(address, ca, host):
    sock = socket.create_connection(address)
    with TLS(ca).context().wrap_socket(sock, server_hostname=host, do_handshake_on_connect=False) as secure:
        secure.do_handshake()


def by_first_write(address, ca, host):
    sock = socket.create_connection(address)
    with TLS(ca).context().wrap_socket(sock, server_hostname=host, do_handshake_on_connect=False) as secure:
        secure.sendall(b"x")


def by_discovery(address, ca, host):
    verifier(ca, host)(Endpoint(*address))


@pytest.mark.slow
@pytest.mark.parametrize(
    "dial", [by_asyncio, by_uvloop, by_http, by_late_connect, by_late_handshake, by_first_write, by_discovery]
)
def test_dialer_accepts_only_a_matching_host(server, dial):
    for host in GOOD:
        dial(*server, host)
    for host in BAD:
        with pytest.raises(OSError, match="certificate is not valid for"):
            dial(*server, host)


def test_mismatch_of_the_loopback_address_names_the_remedy(server):
    (host, port), ca = server
    with pytest.raises(OSError, match=r"it names \*.etcd-headless.*gateway.*--host 127.0.0.1"):
        read_metrics(f"{host}:{port}", http_context(TLS(ca)), DEADLINE_S)


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.real_exec
def test_gevent_accepts_only_a_matching_host(server):
    program = f"""
from gevent import monkey; monkey.patch_all()
import socket, kvorum
context = kvorum.TLS({server[1]!r}).context()
for host in {GOOD + BAD}:
    try:
        context.wrap_socket(socket.create_connection({server[0]}), server_hostname=host).close()
        print("accepted")
    except OSError as error:
        print(error.verify_code)
"""
    assert output([sys.executable, "-c", program]).split() == ["accepted"] * len(GOOD) + ["62"] * len(BAD)
