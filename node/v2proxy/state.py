"""The file `proxy/cluster`, in etcd's format: the peer URLs at which a restarted proxy finds its cluster."""

from collections.abc import Sequence
from pathlib import Path

import orjson

from kvorum.base.net.urls import Url, parse_url
from kvorum.node.datadir import DataDirError, format_syscall_error, write_durably


def read_peers(data_dir: str) -> list[Url]:
    """Empty until the proxy has reached its cluster once. Raises DataDirError."""
    path = _path(data_dir)
    try:
        return [parse_url(url) for url in orjson.loads(path.read_bytes())["PeerURLs"] or ()]
    except FileNotFoundError:
        return []
    except OSError as error:
        raise DataDirError(f"cannot access data directory: {format_syscall_error('open', path, error)}") from None
    except ValueError, KeyError, TypeError, AttributeError:
        raise DataDirError(f"{path} is damaged: delete it to find the cluster by the bootstrap flags") from None


def write_peers(data_dir: str, peers: Sequence[Url]) -> None:
    """Raises DataDirError."""
    write_durably(_path(data_dir), orjson.dumps({"PeerURLs": [str(url) for url in peers]}))


def _path(data_dir: str) -> Path:
    return Path(data_dir, "proxy", "cluster")
