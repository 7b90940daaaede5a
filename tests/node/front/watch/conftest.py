"""Fixtures: a member's watch components, and a client's stream. A test file may override them."""

import pytest

from tests.node.watch.assembly import Client, World


@pytest.fixture
def world() -> World:
    return World()


@pytest.fixture
def client(world: World) -> Client:
    return world.fronts[0].open()
