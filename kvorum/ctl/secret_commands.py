"""The commands `kvorumctl secret`, with their flags."""

from typing import Final

from kvorum.base.cli.commands import Command

SECRET: Final = Command(
    "secret",
    "Create and rotate a cluster secret, and issue certificates from it.",
    commands=(),
    shortest_prefix="se",
)
