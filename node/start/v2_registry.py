"""The v2 discovery protocol: new members meet in a directory of a v2 server (--discovery).

As in `registry`, the earliest registrations win. Each change of the directory is followed by a new listing, so a stale
read, a deleted entry or an expired watch index cannot leave a member with a different list.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, Protocol

import orjson

from kvorum.base.backoff import Backoff
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.telemetry.log import Logger
from kvorum.node.start.first_start import Members
from kvorum.node.start.registry import POLL_S, Registration, earliest_registrations, parse_cluster, parse_size

BACKOFF: Final = Backoff(1.0, 30.0)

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

    def __init__(self, service: Service, sleep: Callable[[float], None], log: Logger) -> None:
        self._service = service
        self._sleep = sleep
        self._log = log
        self._failures = 0

    def join(self, member_id: int, registration: str) -> Members:
        """Registers `registration` (`NAME=URL,…`) and returns the initial cluster. Raises ClusterFull."""
        own_key = f"{member_id:x}"
        size = self._read_size()
        entries, _ = self._list()
        earliest_registrations(entries, size, own_key)
        if any(entry.key == own_key for entry in entries):
            raise _duplicate_id_error(own_key)
        self._register(own_key, registration)
        self._log.info("registered with the discovery service", member_key=own_key, member_info=registration)
        return self._wait_for_members(size, own_key)

    def observe(self) -> Members:
        return self._wait_for_members(self._read_size(), None)

    def _read_size(self) -> int:
        reply = self._with_retries(lambda: self._service.get("/_config/size"))
        if _parse_json(reply).get("errorCode") == KEY_NOT_FOUND:
            return parse_size(None)
        return parse_size(str(_parse_node(reply).get("value", "")))

    def _list(self) -> tuple[list[Registration], int]:
        """The entries in order of creation, and the index of the listing."""
        reply = self._with_retries(lambda: self._service.get(""))
        try:
            # The public service returns keys with its internal path, so only the last name counts.
            entries = [
                Registration(int(entry["createdIndex"]), entry["key"].rpartition("/")[2], str(entry.get("value", "")))
                for entry in _parse_node(reply).get("nodes") or ()
            ]
            return sorted(entry for entry in entries if entry.key != "_config"), int(reply.etcd_index)
        except KeyError, TypeError, ValueError, AttributeError:
            raise StartFailed("discovery: the service returned an invalid directory listing") from None

    def _register(self, own_key: str, registration: str) -> None:
        failures = self._failures
        reply = self._with_retries(
            lambda: self._service.put(f"/{own_key}", {"value": registration, "prevExist": "false"})
        )
        if _parse_json(reply).get("errorCode") != KEY_EXISTS:
            _parse_node(reply)
        elif self._failures == failures or (own_key, registration) not in [
            (entry.key, entry.value) for entry in self._list()[0]
        ]:
            raise _duplicate_id_error(own_key)  # otherwise an attempt whose response was lost has created the key

    def _wait_for_members(self, size: int, own_key: str | None) -> Members:
        found_count = -1
        while True:
            entries, index = self._list()
            earliest = earliest_registrations(entries, size, own_key)
            if len(earliest) == size:
                cluster = parse_cluster(earliest)
                if len(cluster) != size:
                    raise StartFailed(f"discovery: the first {size} entries name {len(cluster)} members")
                return cluster
            if len(earliest) != found_count:
                found_count = len(earliest)
                self._log.info("waiting for peers from discovery service", cluster_size=size, found_peers=found_count)
            try:
                reply = self._service.watch(index + 1)
            except Unreachable as error:
                self._log.warn("the watch on the discovery service failed", reason=str(error))
                reply = None
            if reply is None or "node" not in _parse_json(reply):  # the next listing reports a lasting error
                self._sleep(POLL_S)

    def _with_retries(self, request: Callable[[], Reply]) -> Reply:
        backoff_s = BACKOFF.first_s
        while True:
            try:
                reply = request()
                if reply.status < 500 and reply.status not in TEMPORARY_STATUSES:
                    return reply
                reason = f"status {reply.status}"
            except Unreachable as error:
                reason = str(error)
            self._failures += 1
            self._log.warn("retry connecting to discovery service", reason=reason, backoff_s=backoff_s)
            self._sleep(backoff_s)
            backoff_s = BACKOFF.after(backoff_s)


def _parse_json(reply: Reply) -> dict[str, Any]:
    """The JSON object of a reply; empty if it has none."""
    try:
        document = orjson.loads(reply.body)
    except ValueError:
        return {}
    return document if isinstance(document, dict) else {}


def _parse_node(reply: Reply) -> dict[str, Any]:
    """The node of a successful reply. The error omits the reply's `cause`, which contains the token."""
    document = _parse_json(reply)
    node = document.get("node")
    if reply.status in (200, 201) and isinstance(node, dict):
        return node
    if "message" in document:
        raise StartFailed(f"discovery: the service responded with status {reply.status}: {document['message']!s:.200}")
    raise StartFailed(f"discovery: bad discovery endpoint: status {reply.status} without a v2 API response")


def _duplicate_id_error(own_key: str) -> StartFailed:
    return StartFailed(
        f"discovery: found duplicate id {own_key}: a member with these peer URLs has already registered; "
        "restart it from its data directory, or bootstrap with a new discovery URL"
    )
