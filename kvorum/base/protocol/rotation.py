"""Reads the stage of a cluster secret's rotation from the names of its CAs, without the X.509 library."""

import re
from collections.abc import Sequence
from typing import Final

_CA_NAME: Final = re.compile(r"(?:client|tenant) CA (\d{1,9} [0-9a-f]{16})")
_VERSION: Final = re.compile(r"[0-9]{1,9}")


def secret_ca_id(common_name: str) -> str:
    """The version and the random part of a cluster secret's CA; empty for any other CA.

    A tenant CA has the ID of the client CA from which it is derived.
    """
    match = _CA_NAME.fullmatch(common_name)
    return match[1] if match else ""


def version_of(ca_id: str) -> int:
    """0 for an ID that is malformed, as another server's report may be."""
    match = _VERSION.match(ca_id)
    return int(match[0]) if match else 0


def rotation_stage(ca_ids: Sequence[str]) -> int:
    """1 while the new CA is only trusted, 2 while it signs and the old one is trusted, and otherwise 0.

    The signer's ID comes first.
    """
    if len(ca_ids) != 2:
        return 0
    step = version_of(ca_ids[1]) - version_of(ca_ids[0])
    return {1: 1, -1: 2}.get(step, 0)


def progress(ca_ids: Sequence[str]) -> tuple[int, int]:
    """A value that rises with every stage of every rotation."""
    stage = rotation_stage(ca_ids)
    return version_of(ca_ids[1] if stage == 1 else ca_ids[0]), stage or 3
