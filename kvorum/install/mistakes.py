"""Finds settings that a server accepts, as etcd does, but that are almost certainly not what the operator means.

`install` rejects such a setting if it is new. Otherwise, and in an upgrade, it causes only a warning, so that a server
which runs with it keeps starting.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.cli.flags import parse_int64
from kvorum.install.changes import Changes
from kvorum.install.interfaces import Mistake, Values
from kvorum.install.layout import MEMBER, is_within
from kvorum.tools.backup.interfaces import BackupError
from kvorum.tools.backup.stores.urls import directory_of

CLIENT_PORT: Final = 2379
PEER_PORT: Final = 2380

_MIN_BYTES: Final = {
    "quota-backend-bytes": 1 << 20,
    "max-request-bytes": 4096,
    "max-send-bytes": 4096,
    "max-recv-bytes": 4096,
}
"""A smaller value is meant in another unit. Zero and negative values have meanings of their own."""
_MODE: Final = "auto-compaction-mode"
_RETENTION: Final = "auto-compaction-retention"
_MIN_REVISION_COUNT: Final = 1000
"""A retention of at least this many hours, given without its unit, is meant as a number of revisions."""


def report(changes: Changes, mistakes: Iterable[Mistake], accepted: Values | None, values: Values) -> None:
    """Raises CommandFailed for a mistake whose flags differ from the `accepted` ones, and warns of the others.

    If `accepted` is None, all are accepted.
    """
    for mistake in mistakes:
        if accepted is not None and any(values.get(name) != accepted.get(name) for name in mistake.flags):
            raise CommandFailed(mistake.text, hint=mistake.hint)
        changes.notes.append(f"Warning: {mistake.text}. {mistake.hint}")


def in_member(values: Values, accepted: Values | None, given: Values) -> Iterator[Mistake]:
    yield from _tiny_sizes(values)
    yield from _revision_mode_without_count(values)
    yield from _count_without_revision_mode(values)
    if parse_int64(values.get("max-txn-ops") or "1") == 0:
        text = "--max-txn-ops=0 rejects every transaction, including those of the restart lock"
        yield Mistake(("max-txn-ops",), text, "For no practical limit, give a large number.")
    if accepted and _RETENTION not in given:
        yield from _retention_with_a_new_unit(values, accepted)
    for name in ("address", "join"):
        yield from _peer_ports(name, [entry for entry in _entries(values, name) if "://" not in entry])
    for entry in _entries(values, "join"):
        if "://" in entry and _port(entry) == CLIENT_PORT:
            text = f"--join: a URL names a peer port, but {entry} has the client port {CLIENT_PORT}"
            yield Mistake(("join",), text, "Give only the host.")


def in_server(values: Values) -> Iterator[Mistake]:
    yield from _tiny_sizes(values)
    for name in ("join", "endpoints", "standby-endpoints"):
        yield from _peer_ports(name, _entries(values, name))
    if "to" in values:
        yield from _short_lived_backup(values["to"])


def _short_lived_backup(url: str) -> Iterator[Mistake]:
    """Finds a directory that would not outlast the failures against which a backup protects."""
    try:
        directory = directory_of(url)
    except BackupError:  # The server's own check reports it.
        return
    if directory is None:
        return
    path = str(directory)
    if path.startswith("//"):
        problem = "is a directory on this machine, not a network share"
    elif is_within(path, "/run", "/var/run") and not is_within(path, "/run/media", "/run/mount"):
        problem = "is in memory, and would be lost at a reboot"
    elif is_within(path, MEMBER.state_dir):
        problem = "is within the member's data directory, and would be lost with it"
    else:
        return
    yield Mistake(("to",), f"--to: {path} {problem}", "Mount storage that outlasts this machine, or use a bucket.")


def _tiny_sizes(values: Values) -> Iterator[Mistake]:
    for name, minimum in _MIN_BYTES.items():
        size = parse_int64(values.get(name) or "0")
        if 0 < size < minimum:
            text = f"--{name} is only {size} bytes, so requests would fail"
            yield Mistake((name,), text, "Give `kvorum install` a size with its unit, such as 8MiB or 8GiB.")


def _revision_mode_without_count(values: Values) -> Iterator[Mistake]:
    """In this mode, a duration counts as its nanoseconds."""
    if values.get(_MODE) == "revision" and not values.get(_RETENTION, "").isdecimal():
        text = f"--{_MODE}=revision never compacts without a number of revisions"
        yield Mistake((_MODE, _RETENTION), text, f"Give one, as in --{_RETENTION}=100000.")


def _count_without_revision_mode(values: Values) -> Iterator[Mistake]:
    retention = values.get(_RETENTION, "")
    if values.get(_MODE) != "revision" and retention.isdecimal() and int(retention) >= _MIN_REVISION_COUNT:
        text = f"--{_RETENTION}={retention} means {retention} hours"
        yield Mistake((_MODE, _RETENTION), text, f"Add --{_MODE}=revision, or write {retention}h if you mean that.")


def _retention_with_a_new_unit(values: Values, accepted: Values) -> Iterator[Mistake]:
    """A bare number is hours in one mode, and revisions in the other."""
    retention = values.get(_RETENTION, "0")
    mode = values.get(_MODE, "periodic")
    if mode != accepted.get(_MODE, "periodic") and retention == accepted.get(_RETENTION) != "0":
        unit = "revisions" if mode == "revision" else "hours"
        text = f"with --{_MODE}={mode}, the installed retention would mean {retention} {unit}"
        yield Mistake((_MODE,), text, f"Also give --{_RETENTION}.")


def _peer_ports(name: str, entries: Iterable[str]) -> Iterator[Mistake]:
    for entry in entries:
        if _port(entry) == PEER_PORT:
            text = f"--{name} takes client ports, but {entry} has the peer port {PEER_PORT}"
            yield Mistake((name,), text, f"The client port is usually {CLIENT_PORT}.")


def _entries(values: Values, name: str) -> list[str]:
    return [entry.strip() for entry in values.get(name, "").split(",")]


def _port(entry: str) -> int | None:
    host, _, port = entry.rpartition("://")[2].rstrip("/").rpartition(":")
    is_bare_ipv6 = ":" in host and not host.endswith("]")
    return int(port) if host and port.isdecimal() and not is_bare_ipv6 else None
