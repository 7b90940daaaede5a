"""Whether a member accepts a peer stream, based on the stream's metadata."""

from types import MappingProxyType

import pytest

from kvorum.errors import Code
from kvorum.node.identity import MEMBER_REMOVED
from kvorum.node.raft.peers.identity import URLS, PeerIdentity, StreamRejected, format_urls, sender_urls

ME = PeerIdentity(cluster_id=0xC1, member_id=0xA, version="3.7.0")
PEER = PeerIdentity(cluster_id=0xC1, member_id=0xB, version="3.7.0")

Metadata = dict[str, tuple[str | bytes, ...]]


def metadata(sender: PeerIdentity = PEER, to: int = 0xA, **changed: tuple[str | bytes, ...]) -> Metadata:
    """The metadata that `sender` sends to the member `to`. `changed` overrides fields by the second part of their
    name."""
    fields: Metadata = {name: (value,) for name, value in sender.metadata(to).items()}
    for name in list(fields):
        value = changed.get(name.split("-")[1])
        if value is not None:
            fields[name] = value
    return fields


def rejection(fields: Metadata, removed: frozenset[int] = frozenset()) -> tuple[Code, str]:
    with pytest.raises(StreamRejected) as caught:
        ME.validate_sender(MappingProxyType(fields), removed)
    return caught.value.code, caught.value.text


def test_stream_from_member_of_same_cluster_is_accepted() -> None:
    assert ME.validate_sender(MappingProxyType(metadata()), frozenset()) == 0xB


@pytest.mark.parametrize("version", ["3.7.1", "3.8.0", "3.0.0", "3"])
def test_peer_with_same_major_version_is_accepted(version: str) -> None:
    assert ME.validate_sender(MappingProxyType(metadata(PeerIdentity(0xC1, 0xB, version))), frozenset()) == 0xB


def test_peer_of_other_cluster_is_rejected_with_both_cluster_ids() -> None:
    assert rejection(metadata(PeerIdentity(0xC2, 0xB))) == (
        Code.FAILED_PRECONDITION,
        "member a belongs to cluster c1, not cluster c2",
    )


def test_stream_addressed_to_other_member_is_rejected_with_both_ids() -> None:
    assert rejection(metadata(to=0xD)) == (Code.FAILED_PRECONDITION, "this is member a, not member d")


def test_connection_from_member_to_itself_is_rejected() -> None:
    assert rejection(metadata(PeerIdentity(0xC1, 0xA))) == (Code.FAILED_PRECONDITION, "member a connected to itself")


@pytest.mark.parametrize("version", ["4.0.0", "2.3.8", "", "three"])
def test_peer_with_other_major_version_is_rejected_with_both_versions(version: str) -> None:
    code, text = rejection(metadata(PeerIdentity(0xC1, 0xB, version)))
    assert (code, text) == (Code.FAILED_PRECONDITION, f"member a uses API version 3.7.0, not {version!r}")


def test_removed_member_is_rejected_as_removed() -> None:
    assert rejection(metadata(), frozenset((0xB,))) == (Code.FAILED_PRECONDITION, MEMBER_REMOVED)


def test_cluster_id_mismatch_takes_precedence_over_removal() -> None:
    _, text = rejection(metadata(PeerIdentity(0xC2, 0xB)), frozenset((0xB,)))
    assert text == "member a belongs to cluster c1, not cluster c2"


@pytest.mark.parametrize("name", sorted(PEER.metadata(0xA)))
def test_missing_or_duplicate_identity_metadata_is_rejected(name: str) -> None:
    fields = metadata()
    del fields[name]
    assert rejection(fields) == (Code.INVALID_ARGUMENT, f"a peer stream must have exactly one {name}")
    fields[name] = ("1", "1")
    assert rejection(fields) == (Code.INVALID_ARGUMENT, f"a peer stream must have exactly one {name}")


@pytest.mark.parametrize("value", ["", "0", "xyz", "-1", "+1", "0x1", " 1", "1_0", "1" * 17, "\u0661"])
def test_non_hexadecimal_or_zero_cluster_id_is_rejected(value: str) -> None:
    assert rejection(metadata(cluster=(value,))) == (
        Code.INVALID_ARGUMENT,
        "kvorum-cluster-id must be a hexadecimal ID",
    )


def test_peer_version_is_escaped_and_truncated_in_error() -> None:
    _, text = rejection(metadata(PeerIdentity(0xC1, 0xB, "\n\x1b[31m" + "9" * 100)))
    assert text == r"member a uses API version 3.7.0, not '\n\x1b[31m" + "9" * 34 + "'"


def test_sender_urls_are_parsed_from_optional_metadata() -> None:
    assert sender_urls(metadata()) == ()
    assert sender_urls({URLS: ("http://b:2,http://a:1",)}) == ("http://a:1", "http://b:2")


@pytest.mark.parametrize(
    "text", ["a", "http://a:1,", "http://a:1 http://b:2", ",".join(f"http://a:{i}" for i in range(1, 18))]
)
def test_malformed_or_too_many_sender_urls_are_rejected(text: str) -> None:
    with pytest.raises(StreamRejected) as caught:
        sender_urls({URLS: (text,)})
    assert caught.value.code == Code.INVALID_ARGUMENT


@pytest.mark.parametrize(
    ("urls", "expected_count"),
    [
        ([], 0),
        (["http://b:2", "http://a:1"], 2),
        ([f"http://a:{port}" for port in range(100)], 16),
        (["http://a,b:1", "http://\u00fc:1", f"http://{'a' * 2000}:1", "unix://a/b c", "http://a:1"], 2),
    ],
)
def test_sender_advertises_only_urls_that_receiver_accepts(urls: list[str], expected_count: int) -> None:
    accepted = sender_urls({URLS: (format_urls(urls),)})
    assert set(accepted) <= set(urls)
    assert len(accepted) == expected_count
