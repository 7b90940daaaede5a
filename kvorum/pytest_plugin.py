"""Pytest fixtures that give a test its own member or cluster. Nothing else is imported until a test uses one."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from kvorum import Client
    from kvorum.embed import Cluster, Server


@pytest.fixture
def kvorum_flags() -> dict[str, object]:
    """Member flags for `kvorum_server` and `kvorum_cluster`. Override or parametrize it."""
    return {}


@pytest.fixture
def kvorum_server(kvorum_flags: dict[str, object]) -> Iterator[Server]:
    """A running `kvorum.embed.Server` with an empty store."""
    from kvorum.embed import Server

    with Server(flags=kvorum_flags) as server:
        yield server


@pytest.fixture
def kvorum_client(kvorum_server: Server) -> Client:
    """A `kvorum.Client` for `kvorum_server`."""
    return kvorum_server.client()


@pytest.fixture
def kvorum_cluster(kvorum_flags: dict[str, object]) -> Iterator[Cluster]:
    """A running `kvorum.embed.Cluster` of three members with an empty store."""
    from kvorum.embed import Cluster

    with Cluster(3, flags=kvorum_flags) as cluster:
        yield cluster
