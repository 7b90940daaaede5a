"""Chooses a client's core."""

from kvorum.client.core import Core
from kvorum.client.settings import Settings


def create_core(settings: Settings) -> Core:
    if settings.keyspace is None:
        return Core(settings)
    from kvorum.client.keyspace import KeyspaceCore

    return KeyspaceCore(settings)
