"""Slow readers on a kernel that does not report a socket's queues."""

import errno
import fcntl
import socket
from unittest.mock import Mock

import pytest

from kvorum.base.wire.transport.linger import STALL_S, Linger, has_unread_input, undelivered_bytes


@pytest.fixture
def transport(monkeypatch):
    monkeypatch.setattr(fcntl, "ioctl", Mock(side_effect=OSError(errno.ENOPROTOOPT, "Protocol not available")))
    sock, peer = socket.socketpair()
    with sock, peer:
        yield Mock(peer=peer, get_extra_info={"socket": sock}.get, get_write_buffer_size=lambda: 0)


def test_unknown_kernel_queue_gets_the_whole_stall_timeout_after_each_call(transport):
    linger = Linger()
    assert undelivered_bytes(transport) == 0
    assert [linger.is_over(transport, now, 1) for now in (0, STALL_S - 1, STALL_S)] == [False, False, True]
    assert not linger.is_over(transport, 2 * STALL_S, 2)


def test_unread_input_is_detected_without_fionread(transport):
    assert not has_unread_input(transport)
    transport.peer.send(b"x")
    assert has_unread_input(transport)
