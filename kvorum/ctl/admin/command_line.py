"""Formats the command that undoes or finishes this one, for the operator to copy."""

from __future__ import annotations

import os
import re
import shlex
from typing import Final

from kvorum.ctl.context import OperatorContext
from kvorum.ctl.settings import env_variable

_CONNECTION_FLAG: Final = re.compile(
    r"endpoints|source|to|((source|to)-)?(cacert|cert|key|user|keyspace)|insecure-.*|discovery-srv.*"
)


def command_line(context: OperatorContext, *words: str) -> str:
    """A kvorumctl command with this run's connection flags. It prompts for the passwords, which are left out."""
    flags = context.flags
    options = []
    for name, flag in flags.definitions.items():
        conflicts = os.environ.get(env_variable(flag, "ETCDCTL_"))  # a flag cannot override this variable
        if name in flags.changed and _CONNECTION_FLAG.fullmatch(name) and not conflicts:
            value = flags[name]
            if isinstance(value, bool):
                value = str(value).lower()
            elif not isinstance(value, str):
                value = ",".join(value)
            elif name.endswith("user"):
                value = value.partition(":")[0]
            options.append(f"--{name}={value}")
    return shlex.join(["kvorumctl", *words, *options])
