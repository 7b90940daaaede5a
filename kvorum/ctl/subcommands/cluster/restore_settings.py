"""Compares the members of a restored cluster with its source, whose flags and backup no snapshot can bring along."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

from kvorum.base.escapes import escape
from kvorum.client.operator_api import DESCRIBE
from kvorum.pb.operator_pb2 import DescribeRequest, SourceRecord
from kvorum.pb.rpc_pb2 import Member
from kvorum.tools.source.interfaces import Connection, ReplicationError

TIMEOUT_S: Final = 5.0

EXPECTS_BACKUP: Final = (
    "Like its source, the cluster expects a continuous backup. Check that one runs. "
    "If this cluster needs none, run `kvorumctl backup forget`."
)


async def compare_settings(connection: Connection, members: Sequence[Member], source: SourceRecord) -> list[str]:
    """Returns a warning for each setting that differs, and for each member that cannot be compared."""
    if not source.member_settings:
        return []
    responses = await asyncio.gather(*(_read_settings(connection, member) for member in members))
    settings = dict(zip((member.name for member in members), responses, strict=True))
    return differences(source.member_settings, settings)


async def _read_settings(connection: Connection, member: Member) -> Mapping[str, str] | str:
    """Returns the member's settings, or the reason why they are unknown."""
    request = DescribeRequest(immediate=True)
    try:
        description = await connection.call(DESCRIBE, request, endpoint=member.clientURLs[0], timeout=TIMEOUT_S)
    except ReplicationError as error:
        return str(error)
    return description.member_settings or "it runs a release before 0.39.0"


def differences(source: Mapping[str, str], members: Mapping[str, Mapping[str, str] | str]) -> list[str]:
    """`members` has each one's settings or error, by name. A setting that only one release knows is skipped."""
    warnings = []
    names_by_value: dict[tuple[str, str], list[str]] = {}
    for name, settings in sorted(members.items()):
        if isinstance(settings, str):
            warnings.append(f"the settings of {name} were not compared with the source's: {settings}")
            continue
        for flag in settings.keys() & source.keys():
            if settings[flag] != source[flag]:
                names_by_value.setdefault((flag, settings[flag]), []).append(name)
    return warnings + [
        f"--{flag} was {escape(source[flag].encode())} at the source, but is {value} at {', '.join(names)}"
        for (flag, value), names in sorted(names_by_value.items())
    ]
