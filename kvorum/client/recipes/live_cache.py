"""The file from which a live prefix starts during an outage.

It has a magic line, the SHA-256 of the rest, a line of JSON with its origin, and the keys as a RangeResponse. Its time
of modification is when the keys were last known to be current.
"""

from __future__ import annotations

import asyncio
import base64
import errno
import json
import os
import sys
import time
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.base.runtime.durable_files import write_durably
from kvorum.client import values
from kvorum.client.core import Core
from kvorum.client.recipes.contents import LiveSnapshot
from kvorum.client.settings import TLS, Settings, log
from kvorum.pb import rpc_pb2 as rpc

MAGIC: Final = b"kvorum live cache 1\n"

SAVE_INTERVAL_S: Final = 1.0
PAUSE_FACTOR: Final = 10
"""A save is followed by a pause of this many times its duration, so that a large, busy prefix takes little time."""
TOUCH_INTERVAL_S: Final = 60.0

_DIGEST_BYTES: Final = sha256().digest_size
_WRITABLE_BY_OTHERS: Final = 0o022


class Origin(NamedTuple):
    """Everything that selects a client's keys. A proxy may choose the keyspace by the user or the certificate."""

    selectors: list[str]
    endpoints: list[str]

    def matches(self, other: Origin) -> bool:
        """One common endpoint suffices, so that a cache outlasts the replacement of a member."""
        return self.selectors == other.selectors and not set(self.endpoints).isdisjoint(other.endpoints)


class Cached(NamedTuple):
    snapshot: LiveSnapshot
    age_s: float


def origin_of(core: Core, key_range: tuple[bytes, bytes]) -> Origin:
    settings = core.settings
    watched = core.rewrite_watch_request(rpc.WatchCreateRequest(key=key_range[0], range_end=key_range[1]))
    selectors = [watched.key.hex(), watched.range_end.hex(), settings.keyspace or "", _user_of(settings)]
    endpoints = [endpoint.address for endpoint in settings.given_endpoints]
    return Origin([*selectors, _certificate_names(settings.tls)], endpoints)


def _user_of(settings: Settings) -> str:
    """The user who logs in, or the one of a fixed token. A renewed JWT has the same; any other token is its own."""
    credentials = settings.credentials
    if credentials.user or settings.keyspace or not credentials.token:
        return credentials.user or ""
    try:
        claims = json.loads(base64.urlsafe_b64decode(credentials.token.split(".")[1] + "=="))
        return str(claims["username"])
    except ValueError, LookupError, TypeError:
        return sha256(credentials.token.encode()).hexdigest()


def _certificate_names(tls: TLS | None) -> str:
    """The subject and the URIs, which name a tenant. A renewal keeps both."""
    if tls is None or tls.certificate is None:
        return ""
    from cryptography import x509  # a large import

    from kvorum.base.wire.tls.pem import certificates_in, load_x509, normalize

    data = Path(tls.certificate).read_bytes()
    try:
        certificate = load_x509(certificates_in(normalize(data))[0])
        names = [one.value for one in certificate.extensions if isinstance(one.value, x509.SubjectAlternativeName)]
        uris = [uri for name in names for uri in name.get_values_for_type(x509.UniformResourceIdentifier)]
        return " ".join([certificate.subject.rfc4514_string(), *uris])
    except ValueError, IndexError, x509.InvalidVersion, x509.DuplicateExtension:
        return sha256(data).hexdigest()  # OpenSSL accepts more certificates than this parser


def encode(origin: Origin, snapshot: LiveSnapshot) -> bytes:
    keys = rpc.RangeResponse(header={"revision": snapshot.revision}, kvs=[item._asdict() for item in snapshot.values()])
    body = json.dumps(origin).encode() + b"\n" + keys.SerializeToString()
    return MAGIC + sha256(body).digest() + body


def decode(data: bytes, origin: Origin) -> LiveSnapshot:
    """Raises ValueError with the reason why the file is of no use."""
    digest = data[len(MAGIC) : len(MAGIC) + _DIGEST_BYTES]
    body = data[len(MAGIC) + _DIGEST_BYTES :]
    if sha256(body).digest() != digest:
        raise ValueError("it is damaged")
    head, _, message = body.partition(b"\n")
    if not origin.matches(Origin(*json.loads(head))):
        raise ValueError("it belongs to another prefix, keyspace, user or cluster")
    keys = rpc.RangeResponse.FromString(message)
    return LiveSnapshot({item.key: values.key_value_from_proto(item) for item in keys.kvs}, keys.header.revision)


class LiveCache:
    def __init__(self, path: Path, origin: Origin) -> None:
        """Raises OSError if the path holds something else, which a save would destroy, or cannot be written."""
        self._path = path
        self._origin = origin
        self._is_saving = False
        self._last_error = ""
        self.is_outdated = False
        """Whether the mapping has changed since the last save."""
        if path.exists():
            with path.open("rb") as file:
                if not MAGIC.startswith(file.read(len(MAGIC))):
                    raise FileExistsError(errno.EEXIST, "Not a cache of a live prefix", str(path))
        if not os.access(path.parent, os.W_OK):
            code = errno.EACCES if path.parent.exists() else errno.ENOENT
            raise OSError(code, os.strerror(code), str(path.parent))

    def load(self) -> Cached | None:
        """Returns None, and logs the reason, if there is no usable cache."""
        try:
            with self._path.open("rb") as file:
                status = os.fstat(file.fileno())
                if sys.platform != "win32" and (status.st_uid != os.geteuid() or status.st_mode & _WRITABLE_BY_OTHERS):
                    raise ValueError("another user may have written it")
                return Cached(decode(file.read(), self._origin), max(0.0, time.time() - status.st_mtime))
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            log().warning("not using the cache %s: %s", self._path, error)
            return None

    async def keep_current(self, snapshot: Callable[[], LiveSnapshot], age_s: Callable[[], float]) -> None:
        """Saves the mapping after its changes, and otherwise records now and then that it is still current."""
        touch_at = time.monotonic() + TOUCH_INTERVAL_S
        while True:
            started = time.monotonic()
            if self.is_outdated:
                await self.save(snapshot(), age_s())
            elif started >= touch_at:
                touch_at = started + TOUCH_INTERVAL_S
                self._write(None, age_s())
            await asyncio.sleep(max(SAVE_INTERVAL_S, PAUSE_FACTOR * (time.monotonic() - started)))

    async def save(self, snapshot: LiveSnapshot, age_s: float) -> None:
        """A slow disk must not delay the client's renewals, so a thread writes the file."""
        self.is_outdated = False
        await asyncio.to_thread(self._write, snapshot, age_s)

    def close(self, snapshot: LiveSnapshot, age_s: float) -> None:
        """Saves the last changes at once, unless a thread could then replace them with earlier ones."""
        if not self._is_saving:
            self._write(snapshot if self.is_outdated else None, age_s)

    def _write(self, snapshot: LiveSnapshot | None, age_s: float) -> None:
        """Without a snapshot, it only records the time. A failure is logged, and the save is repeated later."""
        current_at = time.time() - age_s
        self._is_saving = True
        try:
            if snapshot is not None:
                write_durably(self._path, encode(self._origin, snapshot))
            os.utime(self._path, (current_at, current_at))
            self._last_error = ""
        except OSError as error:
            self.is_outdated = True
            if error.strerror != self._last_error:
                log().warning("cannot write the cache %s: %s", self._path, error.strerror)
            self._last_error = error.strerror or ""
        finally:
            self._is_saving = False
