"""The v2 discovery protocol: new members meet in a directory of a v2 server (--discovery).

As in `registry`, the earliest registrations win. Each change of the directory is followed by a new listing, so a stale
read, a deleted entry or an expired watch index cannot leave a member with a different list.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, Protocol

import orjson

from kvorum.node.start.first_start import Members
from kvorum.node.start.registry import POLL_S, Registered, cluster_of, first_of, size_of
from kvorum.runtime.exit import StartFailed
from kvorum.telemetry.log import Logger

BACKOFF_FIRST_S: Final = 1.0
BACKOFF_MAX_S: Final = 30.0

KEY_NOT_FOUND: Final = 100
KEY_EXISTS: Final = 105
TEMPORARY_STATUSES: Final = (408, 429)


class Reply(NamedTuple):
    status: int
    etcd_index: str
    """The X-Etcd-Index header."""
    body: bytes


class Unreachable(Exception):
    """The service did not respond. It may have executed the request."""


class Service(Protocol):
    """The discovery service. Paths are relative to the discovery URL. Methods raise Unreachable."""

    def get(self, path: str) -> Reply:
        """Reads a key or lists a directory."""

    def put(self, path: str, form: Mapping[str, str]) -> Reply:
        """Writes a key."""

    def watch(self, index: int) -> Reply | None:
        """Waits for a change in the directory at or after `index`; None if there was none for a long time."""


class Registry:
    """One cluster's directory. Methods wait indefinitely for the service and other members, and raise StartFailed."""

    def __init__(self, service: Service, pause: Callable[[float], None], log: Logger) -> None:
        self._service = service
        self._pause = pause
        self._log = log
        self._failures = 0

    def join(self, member_id: int, own: str) -> Members:
        """Registers `own` (`NAME=URL,…`) and returns the initial cluster. Raises ClusterFull."""
        own_key = f"{member_id:x}"
        size = self._size()
        entries, _ = self._list()
        first_of(entries, size, own_key)
        if any(one.key == own_key for one in entries):
            raise _duplicate(own_key)
        self._register(own_key, own)
        self._log.info("registered with the discovery service", member_key=own_key, member_info=own)
        return self._wait(size, own_key)

    def observe(self) -> Members:
        """Returns the initial cluster without registering."""
        return self._wait(self._size(), None)

    def _size(self) -> int:
        reply = self._retried(lambda: self._service.get("/_config/size"))
        if _document(reply).get("errorCode") == KEY_NOT_FOUND:
            return size_of(None)
        return size_of(str(_node(reply).get("value", "")))

    def _list(self) -> tuple[list[Registered], int]:
        """The entries in order of creation, and the index of the listing."""
        reply = self._retried(lambda: self._service.get(""))
        try:
            # The public service returns keys with its internal path, so only the last name counts.
            entries = [
                Registered(int(one["createdIndex"]), one["key"].rpartition("/")[2], str(one.get("value", "")))
                for one in _node(reply).get("nodes") or ()
            ]
            return sorted(one for one in entries if one.key != "_config"), int(reply.etcd_index)
        except (KeyError, TypeError, ValueError, AttributeError):
            raise StartFailed("discovery: the service returned an invalid directory listing") from None

    def _register(self, own_key: str, own: str) -> None:
        failures = self._failures
        reply = self._retried(lambda: self._service.put(f"/{own_key}", {"value": own, "prevExist": "false"}))
        if _document(reply).get("errorCode") != KEY_EXISTS:
            _node(reply)
        elif self._failures == failures or (own_key, own) not in [(one.key, one.value) for one in self._list()[0]]:
            raise _duplicate(own_key)  # otherwise an attempt whose response was lost has created the key

    def _wait(self, size: int, own_key: str | None) -> Members:
        known = -1
        while True:
            entries, index = self._list()
            first = first_of(entries, size, own_key)
            if len(first) == size:
                cluster = cluster_of(first)
                if len(cluster) != size:
                    raise StartFailed(f"discovery: the first {size} entries name {len(cluster)} members")
                return cluster
            if len(first) != known:
                known = len(first)
                self._log.info("waiting for peers from discovery service", cluster_size=size, found_peers=known)
            try:
                reply = self._service.watch(index + 1)
            except Unreachable as error:
                self._log.warn("the watch on the discovery service failed", reason=str(error))
                reply = None
            if reply is None or "node" not in _document(reply):  # the next listing reports a lasting error
                self._pause(POLL_S)

    def _retried(self, request: Callable[[], Reply]) -> Reply:
        wait_s = BACKOFF_FIRST_S
        while True:
            try:
                reply = request()
                if reply.status < 500 and reply.status not in TEMPORARY_STATUSES:
                    return reply
                reason = f"status {reply.status}"
            except Unreachable as error:
                reason = str(error)
            self._failures += 1
            self._log.warn("retry connecting to discovery service", reason=reason, backoff_s=wait_s)
            self._pause(wait_s)
            wait_s = min(2 * wait_s, BACKOFF_MAX_S)


def _document(reply: Reply) -> dict[str, Any]:
    """The JSON object of a reply; empty if it has none."""
    try:
        document = orjson.loads(reply.body)
    except ValueError:
        return {}
    return document if isinstance(document, dict) else {}


def _node(reply: Reply) -> dict[str, Any]:
    """The node of a successful reply. The error omits the reply's `cause`, which contains the token."""
    document = _document(reply)
    node = document.get("node")
    if reply.status in (200, 201) and isinstance(node, dict):
        return node
    if "message" in document:
        raise StartFailed(f"discovery: the service responded with status {reply.status}: {document['message']!s:.200}")
    raise StartFailed(f"discovery: bad discovery endpoint: status {reply.status} without a v2 API response")


def _duplicate(own_key: str) -> StartFailed:
    return StartFailed(
        f"discovery: found duplicate id {own_key}: a member with these peer URLs has already registered; "
        "restart it from its data directory, or bootstrap with a new discovery URL"
    )
