"""A forged SRV record must not get around peer mTLS."""

from unittest.mock import Mock

import pytest

from kvorum.base.net.srv import SrvRecord
from kvorum.base.runtime.exit import StartFailed
from kvorum.node.start.discovery import discover
from tests.node.flags.parsing import config

OWN = "https://127.0.0.1:1"
FLAGS = ("--discovery-srv=a.test", f"--initial-advertise-peer-urls={OWN}", "--peer-cert-file=c", "--peer-key-file=k")


def test_plain_peer_from_dns_is_accepted_only_by_a_member_that_accepts_plain_peers(monkeypatch):
    def records(name):
        return [SrvRecord("127.0.0.1", 1 if "-ssl" in name else 2, 0, 0)]

    monkeypatch.setattr("kvorum.base.net.srv.srv_records", records)
    mixed = config(*FLAGS, "--peer-trusted-ca-file=ca", f"--listen-peer-urls={OWN},http://127.0.0.1:3")
    assert len(discover(mixed, Mock())) == 2
    with pytest.raises(StartFailed, match=r"DNS lists the peer http://127\.0\.0\.1:2"):
        discover(config(*FLAGS, "--peer-trusted-ca-file=ca", f"--listen-peer-urls={OWN}"), Mock())
