"""The installer's record of the etcd that this machine's member replaces."""

import json
from typing import Final

from kvorum.base.cli.commands import CommandFailed
from kvorum.install.changes import Changes
from kvorum.install.interfaces import Etcd
from kvorum.install.layout import ETC

RECORD: Final = f"{ETC}/etcd.json"
"""An `Etcd`, from before its stop."""


def read(changes: Changes) -> Etcd | None:
    """Ignores the fields of later releases, so that the member can go back to this one."""
    data = changes.read(RECORD)
    if data is None:
        return None
    try:
        return Etcd(**{name: value for name, value in dict(json.loads(data)).items() if name in Etcd._fields})
    except ValueError, TypeError:
        raise CommandFailed(f"{RECORD} is damaged") from None


def write(changes: Changes, etcd: Etcd) -> None:
    changes.write(RECORD, json.dumps(etcd._asdict(), indent=2) + "\n")
