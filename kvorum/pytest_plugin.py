"""Pytest fixtures that give a test its own member or cluster. Nothing else is imported until a test uses one."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

import pytest

if TYPE_CHECKING:
    from kvorum import Client
    from kvorum.embed import Cluster, Deployment, Server

PROGRAM_VARIABLE: Final = "KVORUM_SERVER_PROGRAM"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.getgroup("kvorum").addoption(
        "--kvorum-program",
        metavar="PATH",
        default=os.environ.get(PROGRAM_VARIABLE),
        help=f"Server that kvorum's fixtures start, such as the release archive's bin/kvorum (${PROGRAM_VARIABLE})",
    )


def _program(config: pytest.Config) -> list[str]:
    """Returns the server's command, or none for this Python's member. A relative path starts where pytest did."""
    name = config.getoption("kvorum_program")
    if not name:
        return []
    path = shutil.which(config.invocation_params.dir / Path(name).expanduser() if os.sep in name else name)
    if path is None:
        pytest.fail(f"--kvorum-program or {PROGRAM_VARIABLE}: {name} is not an executable file", pytrace=False)
    return [path]


@pytest.fixture
def kvorum_flags() -> dict[str, object]:
    """Member flags for `kvorum_server`, `kvorum_cluster` and `kvorum_deployment`. Override or parametrize it."""
    return {}


@pytest.fixture
def kvorum_server(kvorum_flags: dict[str, object], pytestconfig: pytest.Config) -> Iterator[Server]:
    """A running `kvorum.embed.Server` with an empty store."""
    from kvorum.embed import Server

    with Server(flags=kvorum_flags, program=_program(pytestconfig)) as server:
        yield server


@pytest.fixture
def kvorum_client(kvorum_server: Server) -> Client:
    """A `kvorum.Client` for `kvorum_server`."""
    return kvorum_server.client()


@pytest.fixture
def kvorum_cluster(kvorum_flags: dict[str, object], pytestconfig: pytest.Config) -> Iterator[Cluster]:
    """A running `kvorum.embed.Cluster` of three members with an empty store."""
    from kvorum.embed import Cluster

    with Cluster(3, flags=kvorum_flags, program=_program(pytestconfig)) as cluster:
        yield cluster


@pytest.fixture
def kvorum_deployment(kvorum_flags: dict[str, object], pytestconfig: pytest.Config) -> Iterator[Deployment]:
    """A running `kvorum.embed.Deployment`: a member and a proxy with mTLS and authentication, and no tenant yet."""
    from kvorum.embed import Deployment

    with Deployment(flags=kvorum_flags, program=_program(pytestconfig)) as deployment:
        yield deployment
