"""A member's identity, on disk and as the first entry of its log (behaviour CL-3, CL-6, S40)."""

import stat
from pathlib import Path

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.base.net.urls import parse_urls
from kvorum.node.datadir import DataDirError
from kvorum.node.identity import InitialMember, MemberIdentity, encode_bootstrap_entry, read_identity, write_identity
from kvorum.node.start.first_start import bootstrap_identity
from kvorum.pb.internal_pb2 import Founding
from kvorum.pb.rpc_pb2 import Member

IDS = st.integers(1, 2**64 - 1)
NAMES = st.text(st.characters(exclude_categories=["Cs"]), max_size=200)
MEMBERS = st.lists(
    st.builds(InitialMember, IDS, NAMES, st.lists(NAMES, min_size=1).map(lambda urls: tuple(sorted(urls)))), max_size=7
)


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    (tmp_path / "member").mkdir()
    return tmp_path


@pytest.mark.parametrize("is_initial_member", [True, False])
def test_identity_file_round_trips_with_mode_0600(data_dir: Path, is_initial_member: bool) -> None:
    assert read_identity(str(data_dir)) is None
    members = (InitialMember(1, "", ("http://a:1", "http://b:2")), InitialMember(2**64 - 1, "ü", ("http://c:3",)))
    identity = MemberIdentity(2**64 - 1, 1, is_initial_member, members)
    write_identity(str(data_dir), identity)
    assert read_identity(str(data_dir)) == identity
    path = data_dir / "member" / "identity"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert orjson.loads(path.read_bytes())["member-id"] == "ffffffffffffffff"


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"{}",
        b"[]",
        b"\xff",
        b'{"member-id": 1, "cluster-id": "1", "start": "founder", "members": []}',
        b'{"member-id": "1", "cluster-id": "1", "start": "other", "members": []}',
        b'{"member-id": "1", "cluster-id": "1", "start": "joined"}',
        b'{"member-id": "1", "cluster-id": "1", "start": "joined", "members": [{"id": "1", "name": "a"}]}',
    ],
)
def test_damaged_identity_file_is_rejected(data_dir: Path, text: bytes) -> None:
    (data_dir / "member" / "identity").write_bytes(text)
    with pytest.raises(DataDirError, match="is damaged"):
        read_identity(str(data_dir))


def test_all_initial_members_write_same_bootstrap_entry() -> None:
    cluster = {
        "c": parse_urls("http://c:1"),
        "a": parse_urls("https://a:2,http://a:1"),
        "b": parse_urls("unix://b"),
    }
    identities = [bootstrap_identity(name, dict(sorted(cluster.items(), reverse=name == "b")), "t") for name in cluster]
    assert len({encode_bootstrap_entry(identity) for identity in identities}) == 1
    assert len({identity.member_id for identity in identities}) == 3
    assert len({identity.cluster_id for identity in identities}) == 1
    members = Founding.FromString(encode_bootstrap_entry(identities[0])).members
    assert [member.ID for member in members] == sorted(identity.member_id for identity in identities)
    assert {member.name: tuple(member.peerURLs) for member in members} == {
        "a": ("http://a:1", "https://a:2"),
        "b": ("unix://b",),
        "c": ("http://c:1",),
    }


@pytest.mark.slow
@given(MEMBERS)
def test_bootstrap_entry_encoding_matches_protobuf(members: list[InitialMember]) -> None:
    message = Founding(
        members=[Member(ID=member.id, name=member.name, peerURLs=member.peer_urls) for member in members]
    )
    assert encode_bootstrap_entry(MemberIdentity(1, 2, True, tuple(members))) == message.SerializeToString(
        deterministic=True
    )


def test_joining_member_has_no_bootstrap_entry() -> None:
    assert encode_bootstrap_entry(MemberIdentity(1, 2, False, (InitialMember(1, "a", ("http://a:1",)),))) == b""
