"""The member that the client and tool benchmarks share."""

from tests.servers import kvorum_server

__all__ = ["kvorum_server"]
