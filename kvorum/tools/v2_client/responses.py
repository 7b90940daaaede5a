"""Validates and decodes the responses of the v2 API."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from kvorum.base import compact_json

NOT_FOUND: Final = 100
COMPARE_FAILED: Final = 101
NOT_A_FILE: Final = 102
NOT_A_DIRECTORY: Final = 104
EXISTS: Final = 105
INVALID_FIELD: Final = 209
INVALID_FORM: Final = 210
INDEX_CLEARED: Final = 401


class V2Error(Exception):
    """A request failed. The text is that of etcd's Go client."""

    hint = ""


class InvalidResponse(V2Error):
    """The endpoint does not serve the v2 API."""

    hint = "Was the member started with --enable-v2?"

    def __init__(self) -> None:
        super().__init__("client: response is invalid json. The endpoint is probably not valid etcd cluster endpoint")


class KeysError(V2Error):
    def __init__(self, data: Any) -> None:
        self.code = json_field(data, "errorCode", 0)
        self.index = json_field(data, "index", 0)
        self.cause = json_field(data, "cause", "")
        if not self.code:  # an error of the other routes, or of a proxy
            raise V2Error(json_field(data, "message", "") or InvalidResponse())
        super().__init__(f"{self.code}: {json_field(data, 'message', '')} ({self.cause}) [{self.index}]")


def json_field[T](data: Any, name: str, default: T) -> T:
    """A member of a JSON object, which must have the type of its default. Raises InvalidResponse."""
    if not isinstance(data, dict):
        raise InvalidResponse
    value = data.get(name)
    if value is None:
        return default
    if not isinstance(value, type(default)):
        raise InvalidResponse
    return value


def json_list(data: Any, name: str) -> list[Any]:
    return json_field(data, name, list[Any]())


def json_strings(data: Any, name: str) -> list[str]:
    values = json_list(data, name)
    if not all(isinstance(item, str) for item in values):
        raise InvalidResponse
    return values


class Node(NamedTuple):
    """A key or directory. `expiration` is empty without a TTL."""

    key: str
    value: str = ""
    is_dir: bool = False
    created_index: int = 0
    modified_index: int = 0
    expiration: str = ""
    ttl: int = 0
    nodes: tuple[Node, ...] = ()

    def descendants(self) -> Iterator[Node]:
        """The listed descendants, each before its children."""
        stack = list(reversed(self.nodes))
        while stack:
            yield (node := stack.pop())
            stack += reversed(node.nodes)


def _parse_node(data: Any) -> Node:
    return Node(
        json_field(data, "key", ""),
        json_field(data, "value", ""),
        json_field(data, "dir", False),
        json_field(data, "createdIndex", 0),
        json_field(data, "modifiedIndex", 0),
        json_field(data, "expiration", ""),
        json_field(data, "ttl", 0),
        tuple(map(_parse_node, json_list(data, "nodes"))),
    )


class Event(NamedTuple):
    """A response of /v2/keys. `etcd_index` is the index after the request."""

    action: str
    node: Node
    previous: Node | None
    etcd_index: int


class Response(NamedTuple):
    status: int
    body: bytes
    etcd_index: int = 0
    cluster_id: str = ""

    def json(self) -> Any:
        """Raises InvalidResponse."""
        try:
            return compact_json.loads(self.body)
        except ValueError:
            raise InvalidResponse from None

    def event(self) -> Event:
        """Decodes a response of /v2/keys. Raises KeysError and InvalidResponse."""
        data = self.json()
        if self.status not in (200, 201):
            raise KeysError(data)
        action = json_field(data, "action", "")
        previous = data.get("prevNode")
        try:
            return Event(
                action,
                _parse_node(data.get("node")),
                None if previous is None else _parse_node(previous),
                self.etcd_index,
            )
        except RecursionError:
            raise V2Error("client: the directories are nested too deeply") from None

    def json_or_raise(self) -> Any:
        """Decodes a response of the other routes; None if it is empty. Raises V2Error."""
        data = self.json() if self.body else None
        if not 200 <= self.status < 300:
            raise V2Error(json_field(data or {}, "message", "") or f"unexpected status code {self.status}")
        return data
