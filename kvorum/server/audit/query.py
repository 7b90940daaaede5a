"""Answers the queries of `kvorumctl audit`: selects lines of audit logs, and ranks callers by load. It does no I/O.

A *line* describes one call, and its *ops* are the keys or ranges that the call touched. A call through a proxy is
logged twice: the proxy knows the client, and the member knows what was applied. `select` *joins* these two
*counterparts* into one line. It also names the caller of a LeaseRevoke in the lines that list the lease's keys.

Lines outside the selection are left out, and a selection by key also leaves out deletes that removed nothing. To bound
memory, lines wait for their counterparts in a window of WINDOW_OPS. A line whose counterpart comes later than that is
output unjoined, and is not lost. The logs themselves are never changed.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import islice
from math import inf
from typing import Final

from kvorum.base import compact_json
from kvorum.base.escapes import escape, unescape
from kvorum.base.protocol.ranges import FROM_KEY, end_of_prefix, overlap
from kvorum.server.audit.reader import Entry, Line

WINDOW_OPS: Final = 50_000
"""Selected lines wait for their counterparts until this many lines and operations have followed: some 60 MiB."""
PACKED_BYTES_PER_OP: Final = 1024
"""A lease's keys precede the call that revoked it. They wait as JSON, of which this much counts as one op, so that the
window holds a million short keys."""
MAX_CANDIDATES: Final = 32

WRITE_SKEW_S: Final = 600.0
"""The two lines of one write are at most this far apart. The limit is needed because a restore can reuse a cluster's ID
and revisions."""
OTHER_SKEW_S: Final = 2.0
"""The same limit for calls without a revision of their own, which only their time tells apart."""

_SUBJECT: Final = ("lease", "name", "role", "member", "action", "compact_revision")
_CALLER: Final = ("user", "operator", "tenant", "certificate", "client", "proxy", "via")


@dataclass(frozen=True)
class Selection:
    """The filters of a query. None matches every line. `ranges` are alternatives, each a key and a range end."""

    keyspace: str | None = None
    ranges: Sequence[tuple[bytes, bytes]] | None = None
    user: str | None = None
    since_s: float = -inf
    includes_reads: bool = True
    until_s: float = inf


def select(entries: Iterable[Entry], selection: Selection) -> Iterator[Entry]:
    """Yields an entry for each selected call or part of one, with only the selected ops.

    Entries are sorted by time within the window.
    """
    joiner = _Joiner()
    for entry in entries:
        line = entry.line
        is_near = selection.since_s - WRITE_SKEW_S <= entry.time_s <= selection.until_s + WRITE_SKEW_S
        if not is_near or selection.keyspace not in (None, line.get("keyspace")):
            continue
        identity = _identity(line)
        if selection.ranges is not None:
            ops = [op for op in line.get("ops", ()) if _is_selected(op, selection.ranges, selection.includes_reads)]
            if ops:
                line["ops"] = ops
            elif not _is_revoke_call(line):
                continue
        joiner.add(entry, identity)
        if joiner.size > WINDOW_OPS:
            yield from _filter(joiner.release(WINDOW_OPS), selection)
    yield from _filter(joiner.release(0), selection)


def _filter(entries: Iterable[Entry], selection: Selection) -> Iterator[Entry]:
    """Applies the filters that need a joined line: the exact period, and the user."""
    for entry in entries:
        line = entry.line
        if selection.since_s <= entry.time_s < selection.until_s and (selection.ranges is None or "ops" in line):
            login = line.get("name") if line["method"] == "Authenticate" else None
            if selection.user is None or selection.user in (
                who(line),
                line.get("certificate"),
                line.get("tenant"),
                login,
            ):
                yield entry


def _is_selected(op: Line, ranges: Sequence[tuple[bytes, bytes]], includes_reads: bool) -> bool:
    """Returns whether an op has touched any of the ranges."""
    if op.get("deleted") == 0 or (op["op"] == "get" and not includes_reads):
        return False
    key = unescape(op["key"])
    end = unescape(op.get("range_end", ""))
    if op.get("truncated") and end != FROM_KEY:  # the widest range that it may have been
        end = end_of_prefix(end or key)
    return any(overlap(key, end, *wanted) for wanted in ranges)


def who(line: Line) -> str:
    """Returns the most specific name of the caller: its user, tenant, operator or certificate."""
    return str(line.get("user") or line.get("tenant") or line.get("operator") or line.get("certificate") or "")


def _is_revoke_call(line: Line) -> bool:
    return line["method"] == "LeaseRevoke" and "ops" not in line


def is_call(line: Line) -> bool:
    """Returns whether a line counts as a call. A further part of a call and a list of a lease's keys do not."""
    return "request_bytes" in line and "part" not in line


def _identity(line: Line) -> tuple[Hashable, float] | None:
    """Returns what a member's and a proxy's line of one call have in common, and how far their times may differ.

    Returns None for a line that no call has caused, which has no counterpart.
    """
    if "request_bytes" not in line:
        return None
    keyspace = line.get("keyspace")
    method = line["method"]
    ops = line.get("ops", ())
    # A delete of nothing has the revision of the last write, which may be another client's delete of the same key.
    write = next((op for op in ops if op["op"] != "get" and (op.get("deleted") != 0 or method == "Unlock")), None)
    first = write or (ops[0] if ops else {})
    subject = (first["op"], first["key"], first.get("range_end")) if first else (method, *map(line.get, _SUBJECT))
    if line.get("result") != "ok":
        return (keyspace, line.get("error"), subject), OTHER_SKEW_S
    is_write = write is not None or method in ("LeaseGrant", "LeaseRevoke")
    revision = None if method == "Lock" else line.get("revision")  # a proxy sees that of the acquisition
    identity = keyspace, line.get("cluster"), revision, subject, is_write
    return identity, WRITE_SKEW_S if is_write else OTHER_SKEW_S


class _Joiner:
    """The window in which lines wait for their counterparts.

    Each added line is either merged into a held counterpart or held itself, and each held line is released exactly
    once, oldest first. `size` is the total size of the held lines, in ops.
    """

    def __init__(self) -> None:
        self.size = 0
        self._count = 0
        self._held: list[tuple[float, int, Entry, Hashable, int]] = []  # a heap
        self._unjoined: dict[Hashable, deque[Entry]] = {}  # by identity and by whether a proxy wrote it
        self._revocations: OrderedDict[Hashable, Entry] = OrderedDict()

    def add(self, entry: Entry, identity: tuple[Hashable, float] | None) -> None:
        slot = None
        if identity is not None:
            is_proxy = entry.line.get("source") == "proxy"
            other = self._take((identity[0], not is_proxy), entry, identity[1])
            if other is not None:
                joined = _join(other.line, entry.line) if is_proxy else _join(entry.line, other.line)
                other.line.clear()
                other.line.update(joined)
                return
            slot = (identity[0], is_proxy)
            self._unjoined.setdefault(slot, deque()).append(entry)
        if _is_revoke_call(entry.line) and entry.line.get("result") in ("ok", "unknown"):
            # The lease's ID can be granted and revoked again at the same revision, but then it has no keys.
            earlier = self._revocations.get(revocation := _revocation_id(entry.line))
            if earlier is None or "revision" not in entry.line or entry.time_s - earlier.time_s > WRITE_SKEW_S:
                self._revocations[revocation] = entry
            if len(self._revocations) > WINDOW_OPS:
                self._revocations.popitem(last=False)
        self._count += 1
        if identity is None and "ops" in entry.line:
            packed = entry.line["ops"] = compact_json.dumps(entry.line["ops"])
            size = 1 + len(packed) // PACKED_BYTES_PER_OP
        else:
            size = 1 + sum([1 + len(op["key"]) // 512 for op in entry.line.get("ops", ())])
        self.size += size
        heappush(self._held, (entry.time_s, self._count, entry, slot, size))

    def _take(self, slot: Hashable, wanted: Entry, skew_s: float) -> Entry | None:
        """Removes and returns the oldest counterpart within `skew_s` that does not name another user, if any."""
        candidates = self._unjoined.get(slot)
        time_s = wanted.time_s
        user = wanted.line.get("user")
        if candidates is None:
            return None
        while candidates and candidates[0].time_s < time_s - skew_s:
            candidates.popleft()
        entry = None
        for index, candidate in enumerate(islice(candidates, MAX_CANDIDATES)):
            if candidate.time_s <= time_s + skew_s and (user is None or candidate.line.get("user", user) == user):
                entry = candidate
                del candidates[index]
                break
        if not candidates:
            del self._unjoined[slot]
        return entry

    def release(self, max_size: int) -> Iterator[Entry]:
        """Yields the oldest lines until at most `max_size` is held."""
        while self.size > max_size:
            _, _, entry, slot, size = heappop(self._held)
            self.size -= size
            if (candidates := self._unjoined.get(slot)) is not None:
                while candidates and candidates[0].time_s <= entry.time_s:
                    candidates.popleft()
                if not candidates:
                    del self._unjoined[slot]
            if isinstance(packed := entry.line.get("ops"), bytes):
                entry.line["ops"] = compact_json.loads(packed)
            if entry.line["method"] == "LeaseRevoke" and "ops" in entry.line:
                self._add_revoker(entry)
            yield entry

    def _add_revoker(self, entry: Entry) -> None:
        """Copies the caller of the matching LeaseRevoke call into a line that lists the lease's keys."""
        line = entry.line
        for wanted in (_revocation_id(line), (line.get("keyspace"), line.get("lease"), None, None)):
            call = self._revocations.get(wanted)
            if call is not None and abs(call.time_s - entry.time_s) <= WRITE_SKEW_S:
                line.update({name: call.line[name] for name in _CALLER if name in call.line})
                return


def _revocation_id(line: Line) -> Hashable:
    return line.get("keyspace"), line.get("lease"), line.get("cluster"), line.get("revision")


def _join(member: Line, proxy: Line) -> Line:
    """Returns the member's line with the proxy's client. `via` names the proxy, as it and the member know it."""
    hop = ("operator", "certificate", "client")
    joined = {name: value for name, value in member.items() if name not in hop}
    joined |= {name: proxy[name] for name in ("tenant", "certificate", "client") if name in proxy}
    if "user" in proxy:
        joined.setdefault("user", proxy["user"])
    joined["via"] = {"server": proxy.get("server", "")} | {name: member[name] for name in hop if name in member}
    return joined


@dataclass(slots=True)
class Load:
    calls: int = 0
    writes: int = 0
    denied: int = 0
    request_bytes: int = 0
    response_bytes: int = 0


def rank(entries: Iterable[Entry], by: str, under: bytes, depth: int) -> list[tuple[str, str, Load]]:
    """Returns the keyspace, name and load of each user, client or prefix (`by`), with the most calls first.

    A prefix has `depth` segments below `under`.
    """
    loads: dict[tuple[str, str], Load] = {}
    for _, line in entries:
        if not is_call(line):
            continue
        ops = line.get("ops", ())
        if by == "prefix":
            names = {_prefix_of(unescape(op["key"]), under, depth) for op in ops}
        else:
            names = {who(line) if by == "user" else _client_host(line)}
        for name in names:
            load = loads.setdefault((line.get("keyspace", ""), name), Load())
            load.calls += 1
            if line.get("result") == "ok" and any(op["op"] != "get" for op in ops):
                load.writes += 1
            elif line.get("result") == "denied":
                load.denied += 1
            load.request_bytes += line["request_bytes"] // len(names)
            load.response_bytes += line.get("response_bytes", 0) // len(names)
    return sorted(((*group, load) for group, load in loads.items()), key=lambda row: (-row[2].calls, row[:2]))


def _client_host(line: Line) -> str:
    """Returns the client's name without its port, which changes with each connection."""
    host, _, port = line.get("client", "").rpartition(":")
    return client_name(line.get("certificate", ""), host if port.isdigit() else line.get("client", ""))


def client_name(certificate: str, address: str) -> str:
    return f"{certificate}@{address}" if certificate else address


def _prefix_of(key: bytes, under: bytes, depth: int) -> str:
    end = len(under) if key.startswith(under) else 0
    for _ in range(depth):
        slash = key.find(b"/", end + 1)
        if slash < 0:
            break
        end = slash + 1
    return escape(key[:end])
