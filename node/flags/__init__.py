"""Parses and validates a member's settings from the command line, environment and configuration file.

`parse` is pure: file access and host address lookup are passed in, and it returns the action to take.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from kvorum.base.cli.redaction import without_value
from kvorum.base.durations import duration_in_words
from kvorum.base.net.urls import is_mistyped_ip, quote
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.telemetry.log import Level, LogSettings
from kvorum.node.config import Config, Join
from kvorum.node.flags.build import FlagValues, build_config, build_log_settings
from kvorum.node.flags.checks import CheckFailed
from kvorum.node.flags.command_line import HelpRequested, UsageError, read_command_line
from kvorum.node.flags.default_host import default_host
from kvorum.node.flags.empty import check_empty_secret, empty_settings, empty_warnings
from kvorum.node.flags.environment import ShadowedVariable, read_environment
from kvorum.node.flags.help import USAGE, help_text, version_text
from kvorum.node.flags.join import with_address
from kvorum.node.flags.legacy import rename_legacy_flags
from kvorum.node.flags.startup_log import DeferredLog, info, warning
from kvorum.node.flags.volume import VOLUME_VARIABLE, choose_data_dir, find_data_dirs


class Start(NamedTuple):
    """A parse result: log `log_records`, then start a member with `config`."""

    config: Config
    log_records: tuple[DeferredLog, ...]


class Exit(NamedTuple):
    """A parse result: print the output, log `log_records` with the `log` settings, and exit with the code."""

    code: int
    stdout: str = ""
    stderr: str = ""
    log_records: tuple[DeferredLog, ...] = ()
    log: LogSettings = LogSettings()


def parse(
    argv: Sequence[str],
    environ: Mapping[str, str],
    read_file: Callable[[str], bytes],
    detect_host: Callable[[], str] = default_host,
    find_data: Callable[[str], Sequence[str]] = find_data_dirs,
) -> Start | Exit:
    """Parses the settings. `argv` starts with the program name; `read_file` and `detect_host` may raise OSError.

    Never raises: invalid input returns an Exit (S1-S36).
    """
    try:
        command_line = read_command_line(argv[1:])
    except HelpRequested:
        return Exit(0, stdout=help_text())
    except UsageError as error:
        return Exit(2, stderr=f"{error}\n{USAGE}")
    log_records: list[DeferredLog] = []
    log = LogSettings()
    try:
        if command_line.rest:
            word = without_value(command_line.rest[0])
            raise CheckFailed(f"{quote(word)} is not a valid flag{_suggest_command(word)}")
        if command_line.flags.get("version"):
            return Exit(0, stdout=version_text())
        log_records += [warning("obsolete flag is ignored", flag="--" + name) for name in command_line.ignored]
        flags, empty = _read_settings(command_line.flags, environ, read_file, log_records)
        log_records += empty_warnings(empty)
        flags, new_records = rename_legacy_flags(flags)
        log_records += new_records
        values = FlagValues(flags)
        log = build_log_settings(values)
        has_url_flags = any(flags[name] for name in flags if name.endswith("-urls") or name == "initial-cluster")
        flags, new_records = with_address(flags)
        log_records += new_records
        values = FlagValues(flags)
        if (volume := environ.get(VOLUME_VARIABLE)) and not values.text("data-dir"):
            data_dir = _data_dir_in_volume(volume, values.text("name"), find_data, log_records)
            values = FlagValues({**flags, "data-dir": data_dir})
        config, new_records = build_config(values, log, detect_host)
        log_records += new_records
        check_empty_secret(empty, config)
        if config.join:
            log_records += _join_warnings(config.join)
    except ShadowedVariable as error:
        return Exit(1, log_records=(*log_records, error.log_record), log=log)
    except CheckFailed as error:
        log_records.append(warning("failed to verify flags", error=str(error)))
        return Exit(1, log_records=tuple(log_records), log=log)
    except StartFailed as error:
        if error.bare:
            return Exit(1, stderr=f"{error}\n", log_records=tuple(log_records), log=log)
        log_records.append(DeferredLog(Level.FATAL, "discovery failed", {"error": str(error)}))
        return Exit(1, log_records=tuple(log_records), log=log)
    return Start(replace(config, prints_greeting=not has_url_flags), tuple(log_records))


def _read_settings(
    given: Mapping[str, object],
    environ: Mapping[str, str],
    read_file: Callable[[str], bytes],
    log_records: list[DeferredLog],
) -> tuple[dict[str, object], dict[str, str]]:
    """Returns the settings, and those that are set but empty. A configuration file replaces flags and variables."""
    if path := given.get("config-file", environ.get("ETCD_CONFIG_FILE", "")):
        log_records.append(info("loading server configuration from file", path=path))
        from kvorum.node.flags.config_file import read_config_file  # lazy: the YAML parser is slow to import
        from kvorum.node.flags.dropped import check_dropped

        empty: dict[str, str] = {}
        flags, new_records = read_config_file(str(path), read_file, empty.__setitem__)
        log_records += new_records
        log_records += check_dropped(given, environ, flags, str(path))
        return flags, empty
    from_environment, new_records = read_environment(environ, given)
    log_records += new_records
    flags = {**from_environment, **given}
    if "address" in from_environment and not flags.get("join"):  # scripts for etcd set it for their clients
        del flags["address"]
        log_records.append(warning("variable is ignored without --join", environment_variable="ETCD_ADDRESS"))
    return flags, empty_settings(flags, environ)


def _data_dir_in_volume(
    volume: str, name: str, find_data: Callable[[str], Sequence[str]], log_records: list[DeferredLog]
) -> str:
    volume = str(Path(volume).absolute())
    found = find_data(volume)
    data_dir = choose_data_dir(volume, name, found)
    log_records.append(info("using a data directory in the volume", data_dir=data_dir))
    if others := [other for other in found if other != data_dir]:
        log_records.append(warning("the volume holds other data directories", data_dirs=others))
    return data_dir


def _join_warnings(join: Join) -> Iterator[DeferredLog]:
    for host in filter(is_mistyped_ip, join.certificate_hosts):
        yield warning("--certificate-hosts has an invalid IP address", host=host)
    if 0 < join.repair_interval_s < 3600:
        text = "--repair-interval is short, so a shared fault can make one member after another discard its data"
        yield warning(text, interval=duration_in_words(join.repair_interval_s * 1e9))


def _suggest_command(word: str) -> str:
    for topic, command in (("proxy", "grpc-proxy"), ("gateway", "gateway")):
        if topic in word and not word.startswith("-"):
            return f"; to start a {topic}, run `kvorum {command} start FLAGS`"
    if word in ("start", "run", "serve", "server"):
        return "; to start a member, run `kvorum FLAGS` without a command"
    is_tool_command = word in ("get", "put", "watch", "cluster", "member", "secret", "keyspace", "backup", "loadtest")
    return f"; did you mean `kvorumctl {word}`?" if is_tool_command else ""
