"""Endpoints from DNS, and from the cluster's list of its members."""

import re
from collections.abc import Sequence

import pytest

from kvorum.base.net.resolver import ResolveFailed
from kvorum.base.net.srv import SrvRecord
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.base.upstream.discovery import discover_endpoints
from kvorum.base.upstream.endpoints import Endpoint
from kvorum.client.auto_sync import endpoints_of
from kvorum.pb.rpc_pb2 import Member

LOG = Logger((), Level.ERROR, LogFormat.JSON)
SECURE = "_etcd-client-ssl._tcp.example.com"
PLAIN = "_etcd-client._tcp.example.com"


class Zone:
    """SRV records by name."""

    def __init__(self, records: dict[str, list[SrvRecord]]) -> None:
        self._records = records

    def __call__(self, name: str) -> Sequence[SrvRecord]:
        if name not in self._records:
            raise ResolveFailed(f"lookup {name}: no such host")
        return self._records[name]


BOTH = Zone(
    {
        SECURE: [SrvRecord("a.example.com.", 2379, 0, 1), SrvRecord(".", 0, 0, 0)],
        PLAIN: [SrvRecord("b.example.com.", 2380, 0, 1)],
    }
)


def test_plaintext_srv_records_are_used_only_with_insecure_discovery() -> None:
    secure, plain = Endpoint("a.example.com:2379", True), Endpoint("b.example.com:2380", False)
    assert discover_endpoints("example.com", "", True, BOTH, LOG) == (secure, plain)
    assert discover_endpoints("example.com", "", False, BOTH, LOG) == (secure,)


def test_discovery_srv_name_is_appended_to_the_service() -> None:
    zone = Zone({"_etcd-client-ssl-blue._tcp.example.com": [SrvRecord("c.example.com.", 1, 0, 0)]})
    assert discover_endpoints("example.com", "blue", False, zone, LOG) == (Endpoint("c.example.com:1", True),)


def test_domain_without_srv_records_fails_startup() -> None:
    text = f"dns lookup errors: lookup {SECURE}: no such host and lookup {PLAIN}: no such host"
    with pytest.raises(StartFailed, match=re.escape(text)):
        discover_endpoints("example.com", "", True, Zone({}), LOG)


def test_domain_with_only_plaintext_records_fails_startup() -> None:
    with pytest.raises(StartFailed, match="no available endpoints"):
        discover_endpoints("example.com", "", False, Zone({PLAIN: [SrvRecord("b.example.com.", 1, 0, 0)]}), LOG)


def test_member_list_endpoints_skip_learners_unstarted_members_and_bad_urls() -> None:
    members = [
        Member(name="a", clientURLs=["http://10.0.0.1:2379", "https://a:2379"]),
        Member(name="", clientURLs=["http://10.0.0.2:2379"]),
        Member(name="learner", isLearner=True, clientURLs=["http://10.0.0.3:2379"]),
        Member(name="odd", clientURLs=["nonsense://", "unix:///run/member"]),
    ]
    assert endpoints_of(members) == (
        Endpoint("10.0.0.1:2379", False),
        Endpoint("a:2379", True),
        Endpoint("unix:/run/member", False),
    )


def test_target_outside_the_domain_needs_the_operators_ca() -> None:
    zone = Zone({"_etcd-client-ssl._tcp.example.com": [SrvRecord("notexample.com.", 1, 0, 0)]})
    assert discover_endpoints("example.com", "", False, zone, LOG, has_own_ca=True)
    with pytest.raises(StartFailed, match="no available endpoints"):
        discover_endpoints("example.com", "", False, zone, LOG)
