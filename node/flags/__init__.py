"""Parses and validates a member's settings from the command line, environment and configuration file.

`parse` is pure: file access and host address lookup are passed in, and it returns the action to take.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from kvorum.node.config import Config
from kvorum.node.flags.build import Values, build_config, build_log_settings
from kvorum.node.flags.checks import CheckFailed
from kvorum.node.flags.command_line import HelpRequested, UsageError, read_command_line
from kvorum.node.flags.default_host import default_host
from kvorum.node.flags.environment import Shadowed, read_environment
from kvorum.node.flags.help import USAGE, help_text, version_text
from kvorum.node.flags.legacy import modernise
from kvorum.node.flags.startup_log import Note
from kvorum.runtime.exit import StartFailed
from kvorum.telemetry.log import Level, LogSettings
from kvorum.urls import quote


class Start(NamedTuple):
    """A parse result: log `notes`, then start a member with `config`."""

    config: Config
    notes: tuple[Note, ...]


class Exit(NamedTuple):
    """A parse result: print the output, log `notes` with the `log` settings, and exit with the code."""

    code: int
    stdout: str = ""
    stderr: str = ""
    notes: tuple[Note, ...] = ()
    log: LogSettings = LogSettings()


def parse(
    argv: Sequence[str],
    environ: Mapping[str, str],
    read_file: Callable[[str], bytes],
    own_host: Callable[[], str] = default_host,
) -> Start | Exit:
    """Parses the settings. `argv` starts with the program name; `read_file` and `own_host` may raise OSError.

    Never raises: invalid input returns an Exit (S1-S36).
    """
    try:
        line = read_command_line(argv[1:])
    except HelpRequested:
        return Exit(0, stdout=help_text())
    except UsageError as error:
        return Exit(2, stderr=f"{error}\n{USAGE}")
    notes: list[Note] = []
    log = LogSettings()
    try:
        if line.rest:
            raise CheckFailed(f"{quote(line.rest[0])} is not a valid flag")
        if line.given.get("version"):
            return Exit(0, stdout=version_text())
        notes += [Note(Level.WARN, "obsolete flag is ignored", {"flag": "--" + name}) for name in line.ignored]
        path = line.given.get("config-file", environ.get("ETCD_CONFIG_FILE", ""))
        if path:
            notes.append(Note(Level.INFO, "loading server configuration from file", {"path": path}))
            from kvorum.node.flags.config_file import read_config_file  # lazy: the YAML parser is slow to import

            given, more = read_config_file(str(path), read_file)
        else:
            from_environment, more = read_environment(environ, line.given)
            given = from_environment | line.given
        notes += more
        given, more = modernise(given)
        notes += more
        values = Values(given)
        log = build_log_settings(values)
        config, more = build_config(values, log, own_host)
        notes += more
    except Shadowed as error:
        return Exit(1, notes=(*notes, error.note), log=log)
    except CheckFailed as error:
        notes.append(Note(Level.WARN, "failed to verify flags", {"error": str(error)}))
        return Exit(1, notes=tuple(notes), log=log)
    except StartFailed as error:
        if error.bare:
            return Exit(1, stderr=f"{error}\n", notes=tuple(notes), log=log)
        notes.append(Note(Level.FATAL, "discovery failed", {"error": str(error)}))
        return Exit(1, notes=tuple(notes), log=log)
    return Start(config, tuple(notes))
