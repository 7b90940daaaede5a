"""The module in which programs written for python-etcd3 look for `WatchResponse`."""

from kvorum.etcd3.events import WatchResponse

__all__ = ["WatchResponse"]
