"""The servers that the runs share."""

from tests.servers import etcd_server, kvorum_server

__all__ = ["etcd_server", "kvorum_server"]
