"""Members compare their data by its hash at one revision (behaviour H8 to H13)."""

import contextlib
from typing import Any

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum import errors
from kvorum.base.telemetry.log import Level
from kvorum.node.corruption import (
    Finding,
    PeerHash,
    StoreHash,
    compare_compaction,
    compare_current_hashes,
    compare_hashes,
    comparison_log_fields,
    pack_hash_error,
    pack_hash_request,
    pack_hash_response,
    read_hash_request,
    read_hash_response,
)

OWN = StoreHash(hash=7, compact_revision=3, revision=10)
JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats(allow_nan=False) | st.text(),
    lambda inner: (
        st.lists(inner)
        | st.dictionaries(st.sampled_from(["header", "revision", "hash", "compact_revision", "hash_revision"]), inner)
    ),
)


@pytest.mark.parametrize(
    ("peer_response", "finding"),
    [
        (PeerHash(OWN, 12), Finding.SAME),
        (PeerHash(OWN._replace(hash=8), 12), Finding.DIFFERENT),
        (PeerHash(OWN._replace(hash=8, compact_revision=4), 12), Finding.INCOMPARABLE),
        (PeerHash(OWN._replace(compact_revision=4), 12), Finding.SAME),
        ("mvcc: required revision is a future revision", Finding.PEER_BEHIND),
        ("mvcc: required revision has been compacted", Finding.BEHIND),
        ("cluster ID mismatch", Finding.OTHER_CLUSTER),
        ("connection refused", Finding.UNKNOWN),
    ],
)
def test_peer_hash_or_error_maps_to_expected_finding(peer_response: PeerHash | str, finding: Finding) -> None:
    assert compare_hashes(OWN, peer_response) is finding


def test_hashkv_request_and_response_json_match_etcd() -> None:
    assert pack_hash_request(10) == b'{"revision":10}'
    body = b'{"header":{"revision":12},"hash":7,"compact_revision":3,"hash_revision":10}'
    assert pack_hash_response(PeerHash(OWN, 12)) == body
    assert read_hash_response(200, body) == PeerHash(OWN, 12)
    assert read_hash_response(200, b'{"header":{},"hash":5,"compact_revision":-1}') == PeerHash(StoreHash(5, -1, 0), 0)
    assert pack_hash_error(errors.COMPACTED) == "mvcc: required revision has been compacted"


def test_hashkv_error_responses_are_parsed() -> None:
    for status, finding in ((errors.COMPACTED, Finding.BEHIND), (errors.FUTURE_REV, Finding.PEER_BEHIND)):
        assert compare_hashes(OWN, read_hash_response(400, f"{pack_hash_error(status)}\n".encode())) is finding
    assert read_hash_response(404, b"404 page not found\n") == "404 page not found"
    assert read_hash_response(503, b"") == "status 503"


INVALID_REVISIONS = ('"1"', "1.0", "9223372036854775808", "true")


@pytest.mark.parametrize("body", ["", "[]", "1", "null", *[f'{{"revision":{text}}}' for text in INVALID_REVISIONS]])
def test_malformed_hashkv_request_is_rejected(body: str) -> None:
    with pytest.raises(ValueError):
        read_hash_request(body.encode())


@pytest.mark.slow
@given(JSON)
def test_arbitrary_json_is_parsed_or_raises_value_error(document: Any) -> None:
    body = orjson.dumps(document)
    with contextlib.suppress(ValueError):
        assert isinstance(read_hash_request(body), int)
    with contextlib.suppress(ValueError):
        assert isinstance(read_hash_response(200, body), PeerHash)


def test_mismatch_log_fields_include_local_and_remote_hashes() -> None:
    peer_response = PeerHash(OWN._replace(hash=8), 12)
    fields = comparison_log_fields(0xA, OWN, 0xB, ("http://b:1",), peer_response)
    assert fields["local_member_id"] == "a"
    assert (fields["local_member_hash"], fields["remote_peer_hash"]) == (7, 8)
    assert (fields["remote_peer_id"], fields["remote_peer_endpoints"]) == ("b", ["http://b:1"])
    assert comparison_log_fields(0xA, OWN, 0xB, (), "no route")["error"] == "no route"


LEADER, B, C = 0xA, 0xB, 0xC
OTHER = OWN._replace(hash=8)
BEFORE, AFTER = PeerHash(OWN, 10), PeerHash(StoreHash(hash=9, compact_revision=5, revision=14), 14)
FOUND = "revision from follower must be less than or equal to leader's"


@pytest.mark.parametrize(
    ("peer_response", "accused", "messages"),
    [
        ({}, (), []),
        ({B: PeerHash(OWN, 14), C: "connection refused"}, (), []),
        ({B: PeerHash(OTHER, 12)}, (B,), ["same compact revision then hashes must match"]),
        ({B: PeerHash(OTHER._replace(compact_revision=5), 12)}, (), []),
        ({B: PeerHash(OWN, 15)}, (B,), [FOUND]),
        ({B: PeerHash(OWN._replace(compact_revision=6), 12)}, (B,), [f"compact {FOUND}"]),
        ({B: PeerHash(OWN, 12), C: PeerHash(OTHER, 15)}, (C,), [FOUND, "same compact revision then hashes must match"]),
        ({B: PeerHash(OTHER, 12), C: PeerHash(OTHER, 12)}, (B,), ["same compact revision then hashes must match"] * 2),
    ],
)
def test_MA35_periodic_check_blames_first_mismatching_peer(
    peer_response: dict[int, PeerHash | str], accused: tuple[int, ...], messages: list[str]
) -> None:
    verdict = compare_current_hashes(LEADER, BEFORE, peer_response, AFTER)
    assert verdict.corrupt_members == accused
    *lines, last = verdict.log_records
    assert [line.msg for line in lines] == messages
    assert (last.level, last.msg) == (Level.INFO, "finished peer corruption check")
    assert last.fields == {
        "number_of_peers_checked": sum(isinstance(response, PeerHash) for response in peer_response.values())
    }


@pytest.mark.parametrize(
    ("after", "accused"),
    [(OTHER, (LEADER,)), (OWN, ()), (OTHER._replace(revision=11), ()), (OTHER._replace(compact_revision=4), ())],
)
def test_MA35_leader_is_blamed_if_its_own_hash_changes_at_same_revision(
    after: StoreHash, accused: tuple[int, ...]
) -> None:
    assert compare_current_hashes(LEADER, BEFORE, {}, PeerHash(after, 12)).corrupt_members == accused


def peer_hash(hash_: int, compacted: int = 3) -> PeerHash:
    return PeerHash(StoreHash(hash_, compacted, 10), 12)


@pytest.mark.parametrize(
    ("peer_response", "accused", "agreed"),
    [
        ({B: peer_hash(7), C: peer_hash(7)}, (), True),
        ({B: peer_hash(7), C: peer_hash(8)}, (C,), False),
        ({B: peer_hash(8), C: peer_hash(8)}, (LEADER,), False),
        ({B: peer_hash(8), C: peer_hash(9)}, (0,), False),
        ({B: peer_hash(7), C: "no route"}, (), False),
        ({B: peer_hash(8), C: "no route"}, (0,), False),
        ({B: peer_hash(7), C: peer_hash(8, compacted=10)}, (), False),
        ({B: peer_hash(7), C: peer_hash(7), 0xD: peer_hash(8), 0xE: peer_hash(9)}, (0xD, 0xE), False),
        ({B: peer_hash(7), C: peer_hash(8), 0xD: peer_hash(8)}, (0,), False),
        ({B: peer_hash(8)}, (0,), False),
        ({}, (), True),
    ],
)
def test_MA36_compaction_check_blames_members_outside_majority_hash(
    peer_response: dict[int, PeerHash | str], accused: tuple[int, ...], agreed: bool
) -> None:
    verdict = compare_compaction(LEADER, OWN, peer_response)
    assert (verdict.corrupt_members, verdict.all_equal) == (accused, agreed)
    assert any(line.level is Level.ERROR for line in verdict.log_records) == bool(accused)
