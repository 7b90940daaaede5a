"""A member whose data differs from the others' does not serve (behaviour MA34); nothing else keeps it from it."""

from collections.abc import Mapping
from pathlib import Path

import orjson
import pytest

from kvorum.node.apply.mvcc.database import Cursor, Position
from kvorum.node.corruption import PeerHash, StoreHash
from kvorum.node.membership import TABLE
from kvorum.node.start.initial_check import count_hash_mismatches, read_hash_and_members
from kvorum.node.start.peer_hashes import PeerMember
from kvorum.pb.rpc_pb2 import Member
from kvorum.telemetry.log import Level, LogFormat, Logger
from tests.node.apply.mvcc.store import StoreUnderTest

ME = 1
OWN = StoreHash(hash=7, compact_revision=3, revision=10)
ALIKE, OTHER = PeerHash(OWN, 12), PeerHash(OWN._replace(hash=8), 12)
COMPACTED_LATER = PeerHash(OWN._replace(hash=8, compact_revision=9), 12)


def test_what_is_compared_is_the_store_s_own_hash(tmp_path: Path) -> None:
    store = StoreUnderTest(tmp_path / "db")
    for number in range(50):
        store.put(b"key%d" % (number % 7), b"%d" % number)
    store.delete(b"key3")
    store.compact(20)
    store.commit()
    member = Member(ID=5, peerURLs=["http://a:1", "http://a:2"])
    store.database.pending[TABLE + member.ID.to_bytes(8, "big")] = member.SerializeToString()
    store.database.commit(Position(Cursor(2, 0, 2), store.revision, 0))
    expected = store.hash_kv()
    store.store.close()
    assert read_hash_and_members(str(tmp_path / "db")) == (
        StoreHash(expected.hash, expected.compact_revision, store.revision),
        [PeerMember(5, ("http://a:1", "http://a:2"))],
    )


class Asked:
    """How many members differ by what each URL answers, and what the log says of it."""

    def __init__(self, answers: Mapping[str, PeerHash | str], *peers: tuple[str, ...]) -> None:
        lines: list[dict[str, object]] = []
        log = Logger((lambda _level, line: lines.append(orjson.loads(line)),), Level.INFO, LogFormat.JSON)

        def ask(url: str, revision: int) -> PeerHash | str:
            assert revision == OWN.revision
            if url not in answers:
                raise ConnectionRefusedError(111, "Connection refused")
            return answers[url]

        members = [PeerMember(ME, ("own",)), *(PeerMember(number, urls) for number, urls in enumerate(peers, 2))]
        self.differing = count_hash_mismatches(ME, OWN, members, ask, log)
        self.messages = [line["msg"] for line in lines]


@pytest.mark.parametrize(
    ("told", "count", "messages"),
    [
        (ALIKE, 0, []),
        (OTHER, 1, ["found different hash values from remote peer"]),
        (COMPACTED_LATER, 0, ["found different compact revision values from remote peer"]),
        (
            "mvcc: required revision has been compacted",
            0,
            ["failed hash kv request", "cannot fetch hash from remote peer; local member is behind"],
        ),
        (
            "mvcc: required revision is a future revision",
            0,
            ["failed hash kv request", "cannot fetch hash from slow remote peer"],
        ),
        ("404 page not found", 0, ["failed hash kv request"]),
    ],
)
def test_only_other_data_counts(told: PeerHash | str, count: int, messages: list[str]) -> None:
    asked = Asked({"a": told}, ("a",))
    assert (asked.differing, asked.messages) == (count, messages)


def test_nobody_answers() -> None:
    asked = Asked({}, ("a", "b"), ("c",), ())
    assert (asked.differing, asked.messages) == (0, ["failed hash kv request"] * 3)


def test_a_member_is_asked_where_it_answers() -> None:
    assert Asked({"b": OTHER}, ("a", "b")).differing == 1


def test_every_member_is_asked() -> None:
    assert Asked({"a": ALIKE, "b": OTHER, "c": OTHER}, ("a",), ("b",), ("c",)).differing == 2


def test_a_member_alone_asks_nobody() -> None:
    assert Asked({}).messages == []
