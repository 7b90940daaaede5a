"""Rules M: cluster membership, as far as a single server shows it."""

import json
import time
import urllib.request
from hashlib import sha1
from typing import Any

import pytest
from google.protobuf.message import Message

from kvorum import errors
from kvorum.pb.rpc_pb2 import (
    Member,
    MemberAddRequest,
    MemberListRequest,
    MemberPromoteRequest,
    MemberRemoveRequest,
    MemberUpdateRequest,
    MoveLeaderRequest,
    StatusRequest,
)
from loadtest.harness.launcher import Kind, wait_until
from tests.differential.side import Side, differs
from tests.member_changes import request_member_change
from tests.servers import start_in_process

pytestmark = pytest.mark.live

UNKNOWN = 7
UNUSED_URL = "http://127.0.0.1:1"
"""Nothing listens there, so a member with this URL never starts."""


def request_change(api: Side, request: Message) -> Any:
    return request_member_change(api, api.kind, request)


def members(api: Side) -> list[Member]:
    return list(api(MemberListRequest(linearizable=True)).members)


def add_learner(api: Side, *urls: str) -> Member:
    added: Member = request_change(api, MemberAddRequest(peerURLs=urls or [UNUSED_URL], isLearner=True)).member
    return added


@pytest.mark.parametrize(
    "urls",
    [
        [],
        ["127.0.0.1:1"],
        ["http://127.0.0.1"],
        ["http://127.0.0.1:1/path"],
        ["ftp://127.0.0.1:1"],
        [UNUSED_URL, "x"],
        [""],
    ],
)
def test_M1_member_add_rejects_invalid_peer_urls(api: Side, urls: list[str]) -> None:
    before = members(api)
    assert request_change(api, MemberAddRequest(peerURLs=urls)) == errors.MEMBER_BAD_URLS
    assert request_change(api, MemberAddRequest(peerURLs=urls, isLearner=True)) == errors.MEMBER_BAD_URLS
    assert members(api) == before


def test_M1_M2_M6_M7_member_add_returns_sorted_urls_and_member_list(fresh: Side) -> None:
    (first_member,) = members(fresh)
    urls = ["http://127.0.0.1:2", " http://127.0.0.1:1", "unix://localhost:3"]
    reply = request_change(fresh, MemberAddRequest(peerURLs=urls, isLearner=True))
    added = reply.member
    assert added == Member(ID=added.ID, peerURLs=sorted(url.strip() for url in urls), isLearner=True)
    assert (reply.header.revision, reply.header.member_id) == (0, first_member.ID)
    assert reply.header.raft_term == fresh(StatusRequest()).raftTerm
    assert list(reply.members) == sorted([first_member, added], key=lambda member: member.ID)
    assert members(fresh) == list(reply.members)


def test_M3_added_member_id_is_hash_of_its_urls_and_the_current_second(fresh: Side) -> None:
    before = int(time.time())
    added = add_learner(fresh, "http://127.0.0.1:2", "http://127.0.0.1:1")
    seconds = range(before, int(time.time()) + 1)
    texts = [f"http://127.0.0.1:1http://127.0.0.1:2{second}" for second in seconds]
    assert added.ID in [int.from_bytes(sha1(text.encode()).digest()[:8], "big") for text in texts]


@pytest.mark.slow
def test_M3_M4_repeated_member_add_is_rejected_as_duplicate_id_or_url(fresh: Side) -> None:
    """Rejected by id within the same second, then by URL. The learner limit would be checked last."""
    wait_until(lambda: time.time() % 1 < 0.3, "the beginning of a second")
    repeated = MemberAddRequest(peerURLs=[UNUSED_URL], isLearner=True)
    until = int(time.time()) + 1
    add_learner(fresh)
    added_before = int(time.time()) + 1
    early = request_change(fresh, repeated)
    assert early == errors.MEMBER_EXIST or time.time() > until
    wait_until(lambda: time.time() > added_before, "the next second")
    assert request_change(fresh, repeated) == errors.PEER_URL_EXIST
    other = [UNUSED_URL, "http://127.0.0.1:2"]
    assert request_change(fresh, MemberAddRequest(peerURLs=other, isLearner=True)) == errors.PEER_URL_EXIST


def test_M11_second_learner_is_rejected_by_default(fresh: Side) -> None:
    add_learner(fresh)
    second = MemberAddRequest(peerURLs=["http://127.0.0.1:2"], isLearner=True)
    assert request_change(fresh, second) == errors.TOO_MANY_LEARNERS


@differs("X35")
def test_M11_max_learners_flag_sets_the_learner_limit(kind: Kind) -> None:
    with start_in_process({"max-learners": "2"}, kind) as server, Side(kind, server) as api:
        add_learner(api, "http://127.0.0.1:1")
        add_learner(api, "http://127.0.0.1:2")
        third = MemberAddRequest(peerURLs=["http://127.0.0.1:3"], isLearner=True)
        assert request_change(api, third) == errors.TOO_MANY_LEARNERS


def test_M16_M17_removed_member_is_not_found_and_its_url_is_reusable(fresh: Side) -> None:
    assert request_change(fresh, MemberRemoveRequest(ID=UNKNOWN)) == errors.MEMBER_NOT_FOUND
    (first_member,) = members(fresh)
    learner = add_learner(fresh)
    reply = request_change(fresh, MemberRemoveRequest(ID=learner.ID))
    assert list(reply.members) == [first_member] == members(fresh)
    assert reply.header.revision == 0
    for request in (
        MemberRemoveRequest(ID=learner.ID),
        MemberUpdateRequest(ID=learner.ID, peerURLs=["http://127.0.0.1:2"]),
        MemberPromoteRequest(ID=learner.ID),
    ):
        assert request_change(fresh, request) == errors.MEMBER_NOT_FOUND
    assert add_learner(fresh, "http://127.0.0.1:1", "http://127.0.0.1:2").ID != learner.ID  # its URL is free again


def test_M15_only_voter_cannot_be_removed(fresh: Side) -> None:
    (first_member,) = members(fresh)
    assert request_change(fresh, MemberRemoveRequest(ID=first_member.ID)) == errors.MEMBER_NOT_ENOUGH_STARTED
    add_learner(fresh)
    assert request_change(fresh, MemberRemoveRequest(ID=first_member.ID)) == errors.MEMBER_NOT_ENOUGH_STARTED


@differs("M15")
def test_M15_only_voter_cannot_be_removed_even_without_strict_reconfig_check(kind: Kind) -> None:
    with start_in_process({"strict-reconfig-check": "false"}, kind) as server, Side(kind, server) as api:
        (first_member,) = members(api)
        assert request_change(api, MemberRemoveRequest(ID=first_member.ID)) == errors.MEMBER_NOT_ENOUGH_STARTED
        assert members(api) == [first_member]


@pytest.mark.slow
def test_M20_member_update_changes_peer_urls_and_rejects_urls_in_use(fresh: Side) -> None:
    assert request_change(fresh, MemberUpdateRequest(ID=UNKNOWN, peerURLs=[UNUSED_URL])) == errors.MEMBER_NOT_FOUND
    (first_member,) = members(fresh)
    learner = add_learner(fresh)
    taken = MemberUpdateRequest(ID=first_member.ID, peerURLs=learner.peerURLs)
    assert request_change(fresh, taken) == errors.PEER_URL_EXIST
    assert (
        request_change(fresh, MemberUpdateRequest(ID=first_member.ID, peerURLs=first_member.peerURLs)).header.revision
        == 0
    )
    first_member.peerURLs.append("http://127.0.0.1:2")
    reply = request_change(fresh, MemberUpdateRequest(ID=first_member.ID, peerURLs=first_member.peerURLs))
    assert first_member in reply.members
    assert members(fresh) == list(reply.members)
    fresh.put("a")


@differs("Z3")
def test_M21_member_update_rejects_invalid_peer_urls(api: Side) -> None:
    (first_member,) = members(api)
    for urls in ([], ["x"], ["127.0.0.1:1"], ["http://127.0.0.1:1/path"]):
        assert request_change(api, MemberUpdateRequest(ID=first_member.ID, peerURLs=urls)) == errors.MEMBER_BAD_URLS
        assert request_change(api, MemberUpdateRequest(ID=UNKNOWN, peerURLs=urls)) == errors.MEMBER_NOT_FOUND
    assert members(api) == [first_member]


@differs("X38")
def test_M22_member_update_keeps_a_learner_a_learner(fresh: Side) -> None:
    learner = add_learner(fresh)
    request_change(fresh, MemberUpdateRequest(ID=learner.ID, peerURLs=["http://127.0.0.1:2"]))
    learner.peerURLs[:] = ["http://127.0.0.1:2"]
    assert learner in members(fresh)
    assert request_change(fresh, MemberPromoteRequest(ID=learner.ID)) == errors.LEARNER_NOT_READY


def test_M24_promote_rejects_unknown_member_voter_and_unready_learner(fresh: Side) -> None:
    assert request_change(fresh, MemberPromoteRequest(ID=UNKNOWN)) == errors.MEMBER_NOT_FOUND
    (first_member,) = members(fresh)
    assert request_change(fresh, MemberPromoteRequest(ID=first_member.ID)) == errors.MEMBER_NOT_LEARNER
    assert request_change(fresh, MemberPromoteRequest(ID=add_learner(fresh).ID)) == errors.LEARNER_NOT_READY


@pytest.mark.slow
def test_M27_leadership_cannot_be_moved_to_a_learner(fresh: Side) -> None:
    learner = add_learner(fresh)
    assert fresh.status(MoveLeaderRequest(targetID=learner.ID)) == errors.BAD_LEADER_TRANSFEREE


def test_M28_cluster_id_is_unchanged_by_membership_changes(fresh: Side) -> None:
    (first_member,) = members(fresh)
    before = fresh(MemberListRequest()).header.cluster_id
    assert before == int.from_bytes(sha1(first_member.ID.to_bytes(8, "big")).digest()[:8], "big")
    learner = add_learner(fresh)
    assert fresh(MemberListRequest()).header.cluster_id == before
    assert request_change(fresh, MemberRemoveRequest(ID=learner.ID)).header.cluster_id == before


def test_M14_M12_adding_second_voter_that_never_starts_blocks_further_changes(fresh: Side) -> None:
    """A third voter is then rejected by the strict reconfiguration check, since nothing can be committed."""
    (first_member,) = members(fresh)
    second = request_change(fresh, MemberAddRequest(peerURLs=[UNUSED_URL])).member
    assert second == Member(ID=second.ID, peerURLs=[UNUSED_URL])
    third = MemberAddRequest(peerURLs=["http://127.0.0.1:2"])
    assert request_change(fresh, third) == errors.MEMBER_NOT_ENOUGH_STARTED
    assert request_change(fresh, MemberRemoveRequest(ID=first_member.ID)) == errors.MEMBER_NOT_ENOUGH_STARTED
    listed = fresh(MemberListRequest()).members  # M9: served from local state
    assert list(listed) == sorted([first_member, second], key=lambda member: member.ID)


def test_M29_cluster_version_has_patch_level_0(api: Side) -> None:
    with urllib.request.urlopen(f"http://{api.server.address}/version") as response:
        version = json.loads(response.read())
    level = version["etcdserver"].rpartition(".")[0]
    assert version["etcdcluster"] == f"{level}.0"


def test_M8_started_member_has_published_its_name_and_client_urls(api: Side) -> None:
    (first_member,) = members(api)
    assert first_member.name == api.server.name
    assert list(first_member.clientURLs) == [f"http://{api.server.address}"]
    assert list(first_member.peerURLs) == [f"http://{api.server.peer_address}"]
