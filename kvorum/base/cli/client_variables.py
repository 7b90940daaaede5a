"""The environment variables that kvorumctl and `Client.from_env` have in common."""

from typing import Final

PREFIXES: Final = ("KVORUMCTL_", "ETCDCTL_")
"""In order of precedence."""


def variables_of(flag_name: str) -> list[str]:
    """Returns the variables of one of kvorumctl's global flags, in order of precedence."""
    return [prefix + flag_name.upper().replace("-", "_") for prefix in PREFIXES]
