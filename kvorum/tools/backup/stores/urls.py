"""Opens the object store for the URL of --to or --from: a directory or a bucket.

It rejects an empty URL, an unknown scheme, a target for scp, a file URL with a host, and a bucket URL with credentials,
a port or options. A bucket also needs the optional package obstore.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from kvorum.tools.backup.interfaces import BackupError, ObjectStore
from kvorum.tools.backup.stores.directory import DirectoryStore
from kvorum.tools.backup.stores.envelope import require_compression

AZURE_SCHEMES: Final = ("az", "azure", "abfs", "abfss", "adl")
# obstore's `memory` would lose the backup, and its plain `http` has no conditional put.
BUCKET_SCHEMES: Final = ("s3", "s3a", "gs", *AZURE_SCHEMES, "https")

_SCHEME: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]+):(/*)")  # one letter is a Windows drive
_REMOTE: Final = re.compile(r"[^/\\:]+@[^/\\]+:|(?:[^/\\:]{2,}|\[[^/]+\]):[/~]")
"""Matches `USER@HOST:PATH` and `HOST:/PATH`, which would otherwise become a directory on this machine."""


def open_store(url: str, *, create: bool) -> ObjectStore:
    """Opens a directory (a path or `file://`) or a bucket. `create` makes a missing directory. Raises BackupError."""
    require_compression()
    if (directory := directory_of(url)) is not None:
        return DirectoryStore(directory, create=create)
    scheme, _, rest = url.partition(":")
    return _open_bucket(scheme.lower(), rest)


def directory_of(url: str) -> Path | None:
    """Returns the absolute path of a directory's URL, or None for a bucket's. Raises BackupError."""
    if not url:
        raise BackupError("the backup's URL is empty")
    match = _SCHEME.match(url)
    scheme = match[1].lower() if match else ""
    if match is None or not (match[2] or scheme in BUCKET_SCHEMES):
        if _REMOTE.match(url):
            raise BackupError("the backup's URL names another machine: mount its directory, or use s3://BUCKET/PREFIX")
        return _expand(url)
    if scheme == "file":
        return _path_of(url)
    if scheme not in BUCKET_SCHEMES:
        raise BackupError(f"unsupported scheme {scheme}:// in the backup's URL: use a directory or s3://BUCKET/PREFIX")
    return None


def _expand(path: str) -> Path:
    """Returns the absolute path with `~` expanded, since a shell leaves `--to=~/x` as it is."""
    try:
        return Path(path).expanduser().absolute()
    except RuntimeError:
        raise BackupError(f"cannot find the home directory in {path}") from None


def _path_of(url: str) -> Path:
    from urllib.request import url2pathname

    match = re.fullmatch(r"file:(?://(?:localhost)?)?(/(?!/)[^?#]*)", url, re.IGNORECASE)
    if match is None:
        raise BackupError("a file URL must have the form file:///ABSOLUTE/PATH, without a host, `?` or `#`")
    return Path(url2pathname(match[1]))


def _open_bucket(scheme: str, rest: str) -> ObjectStore:
    url = f"{scheme}:{rest}"
    try:
        parts = urlsplit(url)
    except ValueError:
        parts = None
    # These messages do not quote the URL. In Azure's, the container precedes an @.
    if parts is None or not parts.netloc:
        raise BackupError(f"the backup's URL must have the form {scheme}://BUCKET/PREFIX")
    if parts.query or parts.fragment or ":" in parts.netloc or ("@" in parts.netloc and scheme not in AZURE_SCHEMES):
        raise BackupError(
            "the backup's URL must have no credentials, port or options: "
            "set AWS_ENDPOINT_URL, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in the environment"
        )
    try:
        from kvorum.tools.backup.stores.bucket import BucketStore
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != "obstore":
            raise
        raise BackupError(f"{scheme}:// URLs need the obstore package: pip install 'kvorum[s3]'") from None
    return BucketStore(url)
