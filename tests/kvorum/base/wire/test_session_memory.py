"""The memory limit's charge for a TLS connection, against the allocations of this Python's OpenSSL."""

import contextlib
import ctypes
import ssl
import statistics

import pytest

from kvorum.base.wire.tls import client_context, server_context
from kvorum.base.wire.transport.tls_transport import TLS_CONNECTION_BYTES, SharedBios
from tests.node.raft.peers.certificates import Authority

LIBC = ctypes.CDLL(None)


class MallocInfo(ctypes.Structure):
    _fields_ = (("before", ctypes.c_size_t * 7), ("allocated_bytes", ctypes.c_size_t), ("after", ctypes.c_size_t * 2))


def used_session(listener, dialer, bios):
    server = listener.wrap_bio(bios.incoming, bios.outgoing, server_side=True)
    client = dialer.wrap_bio(bios.outgoing, bios.incoming, server_hostname="localhost")
    for side in (client, server) * 2:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    for sender, receiver in (client, server), (server, client):
        sender.write(b"message")
        assert receiver.read() == b"message"
    return server


@pytest.mark.smoke  # The smoke tests also run on the archive's Python.
@pytest.mark.skipif(not hasattr(LIBC, "mallinfo2"), reason="needs glibc 2.33")
def test_charge_for_a_connection_is_near_the_size_of_its_mtls_session(tmp_path):
    ca = Authority(tmp_path, "ours")
    files = ca.certificate("both")
    listener = server_context(files.certificate, files.key, client_ca=ca.file, client_auth=True)
    dialer = client_context(ca=ca.file, certificate=files.certificate, key=files.key)
    LIBC.mallinfo2.restype = MallocInfo
    bios, sessions, sizes = SharedBios(), [], []
    for _ in range(21):
        before = LIBC.mallinfo2().allocated_bytes
        sessions.append(used_session(listener, dialer, bios))
        sizes.append(LIBC.mallinfo2().allocated_bytes - before)
    # The median omits the first sessions, which fill caches, and the allocations of other threads.
    assert statistics.median(sizes) == pytest.approx(TLS_CONNECTION_BYTES, rel=0.2)
