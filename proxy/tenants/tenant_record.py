"""The file in which a proxy remembers whom its namespaces file has listed, so that a restart opens nothing."""

import hashlib
import json
import os
from dataclasses import dataclass, field
from pathlib import Path

from kvorum.base.runtime.durable_files import make_directories, write_durably
from kvorum.base.runtime.exit import StartFailed


@dataclass(frozen=True, slots=True)
class TenantRecord:
    """The clients that have had a tenant, whether or not they still have one."""

    common_names: dict[str, int] = field(default_factory=dict)
    """Each has the ID of the removed cluster that has had it, or 0 for the namespaces file."""
    users: frozenset[str] = frozenset()
    has_had_prefix_tenants: bool = False


def record_path(data_dir: str, namespaces_file: str) -> Path:
    """Returns the path of the record. Each namespaces file has its own, because proxies may share a data directory.

    Links are not resolved, because a ConfigMap or a deployment tool gives each version of the file a new target.
    """
    absolute_name = os.path.abspath(namespaces_file)  # noqa: PTH100 - Path.absolute keeps `..`
    digest = hashlib.sha256(os.fsencode(absolute_name)).hexdigest()
    return Path(data_dir, f"tenants-{digest[:16]}.json").absolute()


def read_record(path: Path) -> TenantRecord:
    """Returns the record, or an empty one if there is no such file. Raises StartFailed."""
    if not path.exists():
        return TenantRecord()
    try:
        fields = json.loads(path.read_bytes())
        return TenantRecord(dict(fields["common_names"]), frozenset(fields["users"]), fields["has_had_prefix_tenants"])
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise StartFailed(
            f"cannot read the record of former tenants {path}: {error!r}. Without that file, their clients would be "
            "served like those that never had a tenant: delete it to accept that"
        ) from error


def write_record(path: Path, record: TenantRecord) -> None:
    """Replaces the record atomically. Raises OSError."""
    fields = {
        "common_names": record.common_names,
        "users": sorted(record.users),
        "has_had_prefix_tenants": record.has_had_prefix_tenants,
    }
    make_directories(path.parent)
    write_durably(path, json.dumps(fields, indent=1, sort_keys=True).encode())
