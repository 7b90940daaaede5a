"""Members that find each other through another cluster (behaviour CL-8 to CL-10)."""

import asyncio
from collections.abc import Sequence

import orjson
import pytest

from kvorum.node.start.registry import Registration, join
from kvorum.runtime.exit import StartFailed
from kvorum.telemetry.log import Level, LogFormat, Logger
from kvorum.urls import parse_urls

ROOT = "/_etcd/registry/t"
SIZE = f"{ROOT}/_config/size"


class Other:
    """The cluster that is asked, as a dict. While somebody waits, the next of `arrivals` registers."""

    def __init__(self, size: str | None = "3") -> None:
        self.keys: dict[str, tuple[int, str]] = {}
        self.revision = 1
        self.arrivals: list[tuple[str, str]] = []
        self.pauses = 0
        self.lines: list[dict[str, object]] = []
        if size is not None:
            self.write(SIZE, size)

    def write(self, key: str, value: str) -> None:
        self.revision += 1
        created = self.keys[key][0] if key in self.keys else self.revision
        self.keys[key] = (created, value)

    def register(self, member: str, value: str) -> None:
        self.write(f"{ROOT}/members/{member}", value)

    async def get(self, key: str) -> str | None:
        return self.keys[key][1] if key in self.keys else None

    async def get_prefix(self, prefix: str) -> Sequence[Registration]:
        found = sorted((key, *row) for key, row in self.keys.items() if key.startswith(prefix))
        return [Registration(created, key, value) for key, created, value in found]

    async def put(self, key: str, value: str) -> None:
        self.write(key, value)

    async def pause(self, _seconds: float) -> None:
        self.pauses += 1
        self.register(*self.arrivals.pop(0))

    def join(self, member_id: int = 0xA, own: str = "a=http://a:1", token: str = "t") -> dict[str, list[str]]:
        log = Logger((lambda _level, line: self.lines.append(orjson.loads(line)),), Level.INFO, LogFormat.JSON)
        found = asyncio.run(join(token, member_id, own, self, self.pause, log))
        return {name: [str(url) for url in urls] for name, urls in found.items()}

    def refusal(self, member_id: int = 0xA, own: str = "a=http://a:1") -> str:
        with pytest.raises(StartFailed) as raised:
            self.join(member_id, own)
        return str(raised.value)


THREE = {"a": ["http://a:1"], "b": ["http://b:1"], "c": ["http://c:1"]}


def test_it_registers_and_waits_for_the_others() -> None:
    """CL-8."""
    other = Other()
    other.arrivals = [("b", "b=http://b:1"), ("c", "c=http://c:1")]
    assert other.join() == THREE
    assert other.pauses == 2
    assert other.keys[f"{ROOT}/members/a"][1] == "a=http://a:1"
    assert [line["found-peers"] for line in other.lines if "found-peers" in line] == [1, 2]


def test_a_member_may_have_several_urls() -> None:
    other = Other("2")
    other.arrivals = [("b", "b=http://b:1,b=http://b:2")]
    assert other.join() == {"a": ["http://a:1"], "b": ["http://b:1", "http://b:2"]}


def test_one_that_was_interrupted_finds_its_place_again() -> None:
    other = Other()
    for name in "abc":
        other.register(name, f"{name}=http://{name}:1")
    assert other.join() == THREE
    assert other.pauses == 0


def test_who_came_first_is_a_member_whatever_its_key() -> None:
    """CL-9: d registers between this member's first look and its own registration."""
    other = Other("2")
    other.register("f", "f=http://f:1")
    put = other.put

    async def late(key: str, value: str) -> None:
        other.register("d", "d=http://d:1")
        await put(key, value)

    other.put = late  # type: ignore[method-assign]
    assert other.refusal() == "discovery: cluster is full"


def test_a_full_cluster_is_left_alone() -> None:
    """CL-9."""
    other = Other("2")
    other.register("b", "b=http://b:1")
    other.register("c", "c=http://c:1")
    assert other.refusal() == "discovery: cluster is full"
    assert f"{ROOT}/members/a" not in other.keys


@pytest.mark.parametrize(
    ("size", "text"),
    [
        (None, "discovery: size key not found"),
        ("", "discovery: size key is bad"),
        ("0", "discovery: size key is bad"),
        ("-1", "discovery: size key is bad"),
        ("three", "discovery: size key is bad"),
        ("9" * 5000, "discovery: size key is bad"),
    ],
)
def test_a_size_that_says_nothing(size: str | None, text: str) -> None:
    """CL-10."""
    assert Other(size).refusal() == text


def test_what_is_no_member_is_passed_over() -> None:
    other = Other("2")
    other.register("0", "nonsense")
    other.arrivals = [("b", "b=http://b:1")]
    assert other.join() == {"a": ["http://a:1"], "b": ["http://b:1"]}
    assert "invalid peer info returned from discovery service" in [line["msg"] for line in other.lines]


def test_a_url_that_is_none() -> None:
    other = Other("2")
    other.register("b", "b=nonsense")
    assert other.refusal().startswith(f"discovery: invalid peer URL in {ROOT}/members/b: ")


def test_two_members_of_one_name() -> None:
    other = Other("2")
    other.register("b", "a=http://b:1")
    assert other.refusal() == 'discovery: two members are named "a"; give each a unique --name'


def test_a_token_is_a_path() -> None:
    """As the reference joins it."""
    other = Other("1")
    assert other.join(token="/t/") == {"a": [str(url) for url in parse_urls("http://a:1")]}
