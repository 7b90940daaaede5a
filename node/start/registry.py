"""The discovery service protocol: new members meet through another cluster (--discovery-endpoints; CL-8 to CL-10).

The operator stores the cluster size there. Each member registers and waits until that many have. The earliest
registrations win, so all members get the same list.
"""

from collections.abc import Awaitable, Callable, Sequence
from posixpath import normpath
from typing import Final, NamedTuple, Protocol

from kvorum.node.initial_cluster import read_initial_cluster
from kvorum.node.start.first_start import ClusterFull
from kvorum.runtime.exit import StartFailed
from kvorum.telemetry.log import Logger
from kvorum.urls import Url, quote

ROOT: Final = "/_etcd/registry"

POLL_S: Final = 0.5
"""Polling interval for registrations."""


class Registered(NamedTuple):
    """A registration key, ordered by creation."""

    create_revision: int
    key: str
    value: str


class Service(Protocol):
    """The discovery service. Methods retry while it is unreachable, and raise StartFailed if it rejects them."""

    async def get(self, key: str) -> str | None:
        """The value of a key; None if there is none."""

    async def under(self, prefix: str) -> Sequence[Registered]:
        """All keys with this prefix."""

    async def put(self, key: str, value: str) -> None:
        """Write a key."""


async def join(
    token: str, member_id: int, own: str, service: Service, pause: Callable[[float], Awaitable[None]], log: Logger
) -> dict[str, tuple[Url, ...]]:
    """Registers `own` (`NAME=URL,…`) and returns the initial cluster.

    Waits indefinitely for the other members. Raises StartFailed.
    """
    root = normpath(f"{ROOT}/{token}")
    size = size_of(await service.get(f"{root}/_config/size"))
    prefix = f"{root}/members"
    own_key = f"{prefix}/{member_id:x}"
    first_of(await _members(service, prefix, log), size, own_key)
    await service.put(own_key, own)
    log.info("registered with the discovery service", member_key=own_key, member_info=own)
    return await _wait(prefix, size, own_key, service, pause, log)


async def observe(
    token: str, service: Service, pause: Callable[[float], Awaitable[None]], log: Logger
) -> dict[str, tuple[Url, ...]]:
    """As `join`, without registering."""
    root = normpath(f"{ROOT}/{token}")
    return await _wait(f"{root}/members", size_of(await service.get(f"{root}/_config/size")), None, service, pause, log)


async def _wait(
    prefix: str,
    size: int,
    own_key: str | None,
    service: Service,
    pause: Callable[[float], Awaitable[None]],
    log: Logger,
) -> dict[str, tuple[Url, ...]]:
    known = 0
    while True:
        first = first_of(await _members(service, prefix, log), size, own_key)
        if len(first) == size:
            return cluster_of(first)
        if len(first) != known:
            known = len(first)
            log.info("waiting for peers from discovery service", cluster_size=size, found_peers=known)
        await pause(POLL_S)


def size_of(value: str | None) -> int:
    """Parses the size key. Raises StartFailed."""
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


def first_of(members: list[Registered], size: int, own_key: str | None) -> list[Registered]:
    """The first `size` registrations so far. Raises ClusterFull if they are complete without `own_key`."""
    first = members[:size]
    if len(first) == size and own_key is not None and own_key not in [one.key for one in first]:
        raise ClusterFull
    return first


def cluster_of(members: list[Registered]) -> dict[str, tuple[Url, ...]]:
    """The initial cluster that the registrations describe. Raises StartFailed."""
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
