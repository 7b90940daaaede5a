"""Reads a member's settings from `ETCD_*` environment variables (S1-S7)."""

from collections.abc import Container, Mapping
from typing import Final

from kvorum.node.flags.checks import CheckFailed
from kvorum.node.flags.legacy import OLDER
from kvorum.node.flags.startup_log import Note
from kvorum.node.flags.table import FLAGS, HIDDEN, SECRETS
from kvorum.node.flags.values import READERS
from kvorum.telemetry.log import Level
from kvorum.urls import quote

_PREFIX: Final = "ETCD_"
_KNOWN: Final = frozenset(("ETCD_VERSION", "ETCD_UNSUPPORTED_ARCH", "ETCD_CONFIG_FILE"))
_SHADOWED: Final = (
    "conflicting environment variable is shadowed by corresponding command-line flag "
    "(either unset environment variable or disable flag))"
)


class Shadowed(Exception):
    """Both a flag and its environment variable are set. `note` is the fatal log message; the exit code is 1."""

    def __init__(self, variable: str) -> None:
        super().__init__(_SHADOWED)
        self.note = Note(Level.FATAL, _SHADOWED, {"environment_variable": variable})


def read_environment(environ: Mapping[str, str], flagged: Container[str]) -> tuple[dict[str, object], list[Note]]:
    """Returns values by flag name, and the messages to log.

    `flagged` names the flags on the command line. An empty variable counts as unset, but still conflicts with its flag.
    Raises Shadowed, and CheckFailed for an invalid value.
    """
    given: dict[str, object] = {}
    notes: list[Note] = []
    if "ETCD_VERSION" in environ:
        notes.append(
            Note(
                Level.WARN,
                "cannot set special environment variable",
                {"key": "ETCD_VERSION", "value": environ["ETCD_VERSION"]},
            )
        )
    known = set(_KNOWN)
    for flag in (*FLAGS.values(), *OLDER.values()):
        variable = flag.variable
        known.add(variable)
        if variable not in environ or variable in _KNOWN:
            continue
        if flag.name in flagged:
            raise Shadowed(variable)
        text = environ[variable]
        if not text:
            continue
        try:
            given[flag.name] = READERS[flag.kind](text)
            if flag.choices and text not in flag.choices:
                raise ValueError("invalid value")
        except ValueError as error:
            raise CheckFailed(f"invalid value {quote(text)} for {variable}: {error}") from None
        used = {"variable_name": variable, "variable_value": HIDDEN if flag.name in SECRETS else text}
        notes.append(Note(Level.INFO, "recognized and used environment variable", used))
    for variable in sorted(environ):
        if variable.startswith(_PREFIX) and variable not in known:
            pair = f"{variable}={environ[variable]}"
            notes.append(Note(Level.WARN, "unrecognized environment variable", {"environment_variable": pair}))
    return given, notes
