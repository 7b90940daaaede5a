"""A new cluster's members find each other through another cluster (--discovery-endpoints; behaviour CL-8 to CL-10).

Whoever forms the cluster has written there how many members it gets. Each member registers itself and waits until there
are that many. Those that came first are the members, so all of them arrive at the same list.
"""

from collections.abc import Awaitable, Callable, Sequence
from posixpath import normpath
from typing import Final, NamedTuple, Protocol

from kvorum.node.initial_cluster import read_initial_cluster
from kvorum.runtime.exit import StartFailed
from kvorum.telemetry.log import Logger
from kvorum.urls import Url, quote

ROOT: Final = "/_etcd/registry"

LOOK_S: Final = 0.5
"""Between two looks at who has registered."""


class Registered(NamedTuple):
    """A key of the registry; they compare by who came first."""

    create_revision: int
    key: str
    value: str


class Service(Protocol):
    """The other cluster. Its methods try again while it cannot be reached, and raise StartFailed if it refuses."""

    async def get(self, key: str) -> str | None:
        """The value of a key; None if there is none."""

    async def under(self, prefix: str) -> Sequence[Registered]:
        """All keys that begin so."""

    async def put(self, key: str, value: str) -> None:
        """Write a key."""


async def join(
    token: str, member_id: int, own: str, service: Service, pause: Callable[[float], Awaitable[None]], log: Logger
) -> dict[str, tuple[Url, ...]]:
    """Register `own`, which is `NAME=URL,…`, and return the members as --initial-cluster would say them.

    Waits for the others as long as it takes. Raises StartFailed.
    """
    root = normpath(f"{ROOT}/{token}")
    size = _size(await service.get(f"{root}/_config/size"))
    prefix = f"{root}/members"
    own_key = f"{prefix}/{member_id:x}"
    _first(await _members(service, prefix, log), size, own_key)
    await service.put(own_key, own)
    log.info("registered with the discovery service", member_key=own_key, member_info=own)
    known = 0
    while True:
        first = _first(await _members(service, prefix, log), size, own_key)
        if len(first) == size:
            return _cluster(first)
        if len(first) != known:
            known = len(first)
            log.info("waiting for peers from discovery service", cluster_size=size, found_peers=known)
        await pause(LOOK_S)


def _size(value: str | None) -> int:
    if value is None:
        raise StartFailed("discovery: size key not found")
    if not value.isascii() or not value.isdigit() or len(value) > 9 or not int(value):
        raise StartFailed("discovery: size key is bad")
    return int(value)


async def _members(service: Service, prefix: str, log: Logger) -> list[Registered]:
    members = []
    for one in sorted(await service.under(prefix)):
        if "=" in one.value:
            members.append(one)
        else:
            log.warn("invalid peer info returned from discovery service", member_key=one.key, member_info=one.value)
    return members


def _first(members: list[Registered], size: int, own_key: str) -> list[Registered]:
    """Those that form the cluster, as far as they are there. Raises StartFailed if this one came too late."""
    first = members[:size]
    if len(first) == size and own_key not in [one.key for one in first]:
        raise StartFailed("discovery: cluster is full")
    return first


def _cluster(members: list[Registered]) -> dict[str, tuple[Url, ...]]:
    cluster: dict[str, tuple[Url, ...]] = {}
    for one in members:
        try:
            listed = read_initial_cluster(one.value)
        except StartFailed as error:
            raise StartFailed(f"discovery: invalid peer URL in {one.key}: {error}") from None
        for name, urls in listed.items():
            if name in cluster:
                raise StartFailed(f"discovery: two members are named {quote(name)}; give each a unique --name")
            cluster[name] = urls
    return cluster
