"""Reads locust's configuration files and variables, so that the defaults of `kvorumctl loadtest` yield to them.

It uses locust's parser library, but not locust, whose import takes a second and patches the process for gevent.
"""

import argparse
import tomllib
from typing import Any, Final, NoReturn, TextIO

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed

_FILES: Final = ("~/.locust.conf", "locust.conf", "pyproject.toml")

_OPTIONS: Final = {
    "--host -H": "LOCUST_HOST",
    "--users -u": "LOCUST_USERS",
    "--spawn-rate -r": "LOCUST_SPAWN_RATE",
    "--run-time -t": "LOCUST_RUN_TIME",
    "--html": "LOCUST_HTML",
    "--headless": "LOCUST_HEADLESS",
    "--only-summary": "LOCUST_ONLY_SUMMARY",
    "--web-host": "LOCUST_WEB_HOST",
    "--worker": "LOCUST_MODE_WORKER",
    "--master": "LOCUST_MODE_MASTER",
    "--master-host": "LOCUST_MASTER_NODE_HOST",
    "--master-port": "LOCUST_MASTER_NODE_PORT",
    "--master-bind-host": "LOCUST_MASTER_BIND_HOST",
    "--master-bind-port": "LOCUST_MASTER_BIND_PORT",
    "--prefix": None,
    "--max-p99": None,
    "--find-max": None,
    "--figures": None,
}
"""The options for which `kvorumctl` has a default, or on which one depends, with their variables."""


def configured_options(arguments: list[str]) -> dict[str, str]:
    """Returns the `_OPTIONS` that locust would get from these arguments, its variables or its files, by long name."""
    import configargparse  # type: ignore[import-untyped]  # it is installed only with locust

    class FileParser(configargparse.DefaultConfigFileParser):  # type: ignore[misc]
        def parse(self, stream: TextIO) -> Any:
            try:
                if stream.name.endswith(".toml"):
                    section = tomllib.loads(stream.read()).get("tool", {}).get("locust", {})
                    return {name: str(value) for name, value in section.items()}
                values = super().parse(stream)
            except (ValueError, configargparse.ConfigFileParserException) as error:
                _reject(f"{stream.name}: {error}")
            if any(name.startswith("\ufeff") for name in values):
                _reject(f"{stream.name}: save it as UTF-8 without a byte order mark")
            return values

    parser = configargparse.ArgumentParser(
        default_config_files=_FILES,
        config_file_parser_class=FileParser,
        ignore_unknown_config_file_keys=True,
        add_help=False,
        allow_abbrev=False,
    )
    parser.error = _reject
    parser.add_argument("--config", is_config_file_arg=True)
    for names, variable in _OPTIONS.items():
        parser.add_argument(*names.split(), nargs="?", const="true", env_var=variable)
    values = vars(parser.parse_known_args(arguments)[0])
    return {name.replace("_", "-"): value for name, value in values.items() if value is not None}


def split_locustfiles(arguments: list[str]) -> tuple[list[str], list[str]]:
    """Returns the values of -f and --locustfile, and the other arguments. Locust would use only the last value."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    parser.add_argument("-f", "--locustfile", action="append", default=[])
    try:
        values, others = parser.parse_known_args(arguments)
    except argparse.ArgumentError as error:
        raise CommandFailed(str(error), EXIT_BAD_ARGUMENTS) from None
    return values.locustfile, others


def is_enabled(options: dict[str, str], switch: str) -> bool:
    return options.get(switch, "false").lower() not in ("false", "no", "off", "0")


def _reject(text: str) -> NoReturn:
    raise CommandFailed(f"cannot read locust's configuration: {text}", EXIT_BAD_ARGUMENTS)
