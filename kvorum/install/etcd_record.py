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
    data = changes.read(RECORD)
    try:
        return None if data is None else Etcd(**json.loads(data))
    except ValueError, TypeError:
        raise CommandFailed(f"{RECORD} is damaged") from None


def write(changes: Changes, etcd: Etcd) -> None:
    changes.write(RECORD, json.dumps(etcd._asdict(), indent=2) + "\n")
