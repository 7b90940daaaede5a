"""Whether a member takes a stream, by what the stream says of itself."""

from types import MappingProxyType

import pytest

from kvorum.errors import Code
from kvorum.node.identity import MEMBER_REMOVED
from kvorum.node.raft.peers.identity import URLS, PeerIdentity, StreamRejected, format_urls, sender_urls

ME = PeerIdentity(cluster_id=0xC1, member_id=0xA, version="3.7.0")
THEM = PeerIdentity(cluster_id=0xC1, member_id=0xB, version="3.7.0")

Metadata = dict[str, tuple[str | bytes, ...]]


def metadata(sender: PeerIdentity = THEM, to: int = 0xA, **changed: tuple[str | bytes, ...]) -> Metadata:
    """What `sender` says to the member `to`; `changed` by the last part of a name."""
    said: Metadata = {name: (value,) for name, value in sender.metadata(to).items()}
    for name in list(said):
        value = changed.get(name.split("-")[1])
        if value is not None:
            said[name] = value
    return said


def refusal(said: Metadata, removed: frozenset[int] = frozenset()) -> tuple[Code, str]:
    with pytest.raises(StreamRejected) as caught:
        ME.validate_sender(MappingProxyType(said), removed)
    return caught.value.code, caught.value.text


def test_a_member_of_the_cluster_is_taken() -> None:
    assert ME.validate_sender(MappingProxyType(metadata()), frozenset()) == 0xB


@pytest.mark.parametrize("version", ["3.7.1", "3.8.0", "3.0.0", "3"])
def test_any_version_of_the_same_major_is_taken(version: str) -> None:
    assert ME.validate_sender(MappingProxyType(metadata(PeerIdentity(0xC1, 0xB, version))), frozenset()) == 0xB


def test_another_cluster_is_refused_with_both_ids() -> None:
    assert refusal(metadata(PeerIdentity(0xC2, 0xB))) == (
        Code.FAILED_PRECONDITION,
        "member a belongs to cluster c1, not cluster c2",
    )


def test_who_looks_for_another_member_is_told_who_is_here() -> None:
    assert refusal(metadata(to=0xD)) == (Code.FAILED_PRECONDITION, "this is member a, not member d")


def test_a_member_does_not_speak_with_itself() -> None:
    assert refusal(metadata(PeerIdentity(0xC1, 0xA))) == (Code.FAILED_PRECONDITION, "member a connected to itself")


@pytest.mark.parametrize("version", ["4.0.0", "2.3.8", "", "three"])
def test_another_major_version_is_refused_with_both_versions(version: str) -> None:
    code, text = refusal(metadata(PeerIdentity(0xC1, 0xB, version)))
    assert (code, text) == (Code.FAILED_PRECONDITION, f"member a uses API version 3.7.0, not {version!r}")


def test_a_removed_member_is_told_so() -> None:
    assert refusal(metadata(), frozenset((0xB,))) == (Code.FAILED_PRECONDITION, MEMBER_REMOVED)


def test_a_removed_member_of_another_cluster_is_of_another_cluster() -> None:
    _, text = refusal(metadata(PeerIdentity(0xC2, 0xB)), frozenset((0xB,)))
    assert text == "member a belongs to cluster c1, not cluster c2"


@pytest.mark.parametrize("name", sorted(THEM.metadata(0xA)))
def test_nothing_may_be_missing_or_there_twice(name: str) -> None:
    said = metadata()
    del said[name]
    assert refusal(said) == (Code.INVALID_ARGUMENT, f"a peer stream must have exactly one {name}")
    said[name] = ("1", "1")
    assert refusal(said) == (Code.INVALID_ARGUMENT, f"a peer stream must have exactly one {name}")


@pytest.mark.parametrize("value", ["", "0", "xyz", "-1", "+1", "0x1", " 1", "1_0", "1" * 17, "\u0661"])
def test_an_id_is_hexadecimal_digits(value: str) -> None:
    assert refusal(metadata(cluster=(value,))) == (
        Code.INVALID_ARGUMENT,
        "kvorum-cluster-id must be a hexadecimal ID",
    )


def test_what_is_no_text_is_shown_as_what_it_is() -> None:
    _, text = refusal(metadata(PeerIdentity(0xC1, 0xB, "\n\x1b[31m" + "9" * 100)))
    assert text == r"member a uses API version 3.7.0, not '\n\x1b[31m" + "9" * 34 + "'"


def test_a_stream_may_say_where_its_sender_listens() -> None:
    assert sender_urls(metadata()) == ()
    assert sender_urls({URLS: ("http://b:2,http://a:1",)}) == ("http://a:1", "http://b:2")


@pytest.mark.parametrize(
    "text", ["a", "http://a:1,", "http://a:1 http://b:2", ",".join(f"http://a:{i}" for i in range(1, 18))]
)
def test_urls_that_are_none_are_refused(text: str) -> None:
    with pytest.raises(StreamRejected) as caught:
        sender_urls({URLS: (text,)})
    assert caught.value.code == Code.INVALID_ARGUMENT


@pytest.mark.parametrize(
    ("urls", "told"),
    [
        ([], 0),
        (["http://b:2", "http://a:1"], 2),
        ([f"http://a:{port}" for port in range(100)], 16),
        (["http://a,b:1", "http://\u00fc:1", f"http://{'a' * 2000}:1", "unix://a/b c", "http://a:1"], 2),
    ],
)
def test_one_with_whatever_urls_tells_those_that_are_taken(urls: list[str], told: int) -> None:
    taken = sender_urls({URLS: (format_urls(urls),)})
    assert set(taken) <= set(urls)
    assert len(taken) == told
