"""`kvorumctl loadtest`: replaces this process with locust, and passes the connection settings in the environment."""

import os
import re
import signal
import socket
import subprocess
import sys
import time
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from kvorum.base.cli.client_variables import PREFIXES
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.base.cli.flags import ParsedFlags
from kvorum.base.cli.help import align_columns, help_page
from kvorum.base.runtime.durable_files import is_writable
from kvorum.base.runtime.utf8 import UTF8_MODE
from kvorum.ctl.flags import AGAINST, GLOBAL_FLAGS
from kvorum.ctl.session import Session, client_kwargs
from kvorum.ctl.settings import Tls, env_variable, format_flag_value, parse_user
from kvorum.ctl.subcommands.load.locust_config import configured_options, is_enabled, split_locustfiles
from kvorum.locust import catalog

_MAX_SPAWN_RATE: Final = 100
"""Users per second; locust warns above it."""
_SECOND_NS: Final = 1_000_000_000

_ROUND_S: Final = 3
"""The default duration of a comparison's rounds."""
_COMPARISON_FLAGS: Final = ("max-slowdown", "max-rounds")
_CREDENTIAL_FLAGS: Final = (
    *("cacert", "cert", "key", "insecure-skip-tls-verify", "insecure-transport"),
    *("user", "password", "auth-jwt-token", "keyspace", "keyspace-user"),
)

_RESOLVED_FLAGS: Final = (
    "endpoints",
    "discovery-srv",
    "discovery-srv-name",
    "debug",
    "user",
    "password",
    "keyspace-user",
)
"""The global flags that locust does not receive as they were given."""


def loadtest(invocation: Invocation) -> int:
    if not invocation.flags.arguments:
        scenarios = align_columns((spec.name, spec.summary) for spec in catalog.SCENARIOS.values())
        sys.stdout.write(f"Scenarios:\n{scenarios}\nRun `{invocation.name} SCENARIO --help` for their options.\n")
        if find_spec("locust") is None:
            sys.stderr.write(f"Warning: {catalog.MISSING_EXTRA}\n")
        return 0
    name, *options = invocation.flags.arguments
    locustfile = _locustfile(name)
    if "--help" in options or "-h" in options:
        sys.stdout.write(_scenario_help(invocation, catalog.SCENARIOS.get(name, catalog.CUSTOM)))
        return 0
    if find_spec("locust") is None:
        raise CommandFailed(catalog.MISSING_EXTRA)
    session = Session(invocation)
    session.check_format()
    other_files, options = split_locustfiles(options)
    files = ",".join([str(locustfile), *other_files])
    configured = configured_options(options)
    if is_enabled(configured, "worker"):
        defaults = ["--worker", *_worker_options(session)]
    else:
        defaults = _run_options(session, locustfile.stem, configured)
    # -P: a file such as locust.py in the working directory must not replace the package.
    python = [sys.executable, *UTF8_MODE, "-P", *_launcher_options()]
    command = [*python, "-m", "locust", "-f", files, *defaults, *options]
    environment = _environment(session)
    _check_comparison_flags(session.flags, configured)
    if session.flags["against"]:
        return _compare(session, locustfile.stem, command, [*defaults, *options], configured)
    sys.stdout.flush()
    if os.name == "posix":  # on Windows, exec would return to the shell at once
        os.execve(sys.executable, command, environment)
    with subprocess.Popen(command, env=environment) as locust:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # locust receives it too, and cleans up
        return locust.wait()


def _check_comparison_flags(flags: ParsedFlags, configured: dict[str, str]) -> None:
    _check_other_target(flags)
    if not flags["against"]:
        if given := [name for name in (*(flag.name for flag in AGAINST), *_COMPARISON_FLAGS) if name in flags.changed]:
            raise CommandFailed(f"--{given[0]} needs the endpoints of --against", EXIT_BAD_ARGUMENTS)
        return
    for name, is_set in (
        ("--find-max", flags["find-max"] or is_enabled(configured, "find-max")),
        ("the web UI", _interface_options(flags, configured) == ["--headful"]),
        ("workers on other machines", is_enabled(configured, "master") or is_enabled(configured, "worker")),
        ("--duration=0", not flags["duration"]),
        ("--against-password but no --against-user", flags["against-password"] and not flags["against-user"]),
    ):
        if is_set:
            raise CommandFailed(f"--against cannot be combined with {name}", EXIT_BAD_ARGUMENTS)
    if "figures" in configured and not is_writable(configured["figures"]):
        raise CommandFailed(f"cannot write {configured['figures']}", EXIT_BAD_ARGUMENTS)


def _check_other_target(flags: ParsedFlags) -> None:
    """An empty value is an error, so that an unset shell variable cannot select the default endpoint or keyspace."""
    if (flags["against"] or "against" in flags.changed) and not any(map(str.strip, flags["against"])):
        raise CommandFailed("--against names no endpoint", EXIT_BAD_ARGUMENTS)
    for name in ("against-cacert", "against-cert", "against-key", "against-keyspace"):
        if name in flags.changed and not flags[name]:
            raise CommandFailed(f"empty string is passed to --{name} option", EXIT_BAD_ARGUMENTS)
    if flags["against"] and bool(flags["against-cert"]) != bool(flags["against-key"]):
        raise CommandFailed("--against-cert and --against-key must both be present or both absent", EXIT_BAD_ARGUMENTS)


def _compare(session: Session, name: str, command: list[str], options: list[str], configured: dict[str, str]) -> int:
    """The other target gets none of the first one's credentials."""
    from kvorum.ctl.subcommands.load.compare import Comparison, Target

    flags = session.flags
    files = {file: flags[f"against-{file}"] for file in ("cacert", "cert", "key")}
    user = parse_user(flags["against-user"], flags["against-password"], "Password of the other target: ")
    tls = Tls(files["cacert"], files["cert"], files["key"], verify=True) if any(files.values()) else None
    endpoints = tuple(endpoint.strip() for endpoint in flags["against"] if endpoint.strip())
    credentials = {**files, "keyspace": flags["against-keyspace"]}
    if user is not None:
        credentials |= {"user": user.name, "password": user.password}
    variables = {flag.name: env_variable(flag) for flag in GLOBAL_FLAGS}
    tested = Target(session.client_kwargs, _environment(session))
    environment = dict(tested.environment)
    for flag in _CREDENTIAL_FLAGS:
        environment.pop(variables[flag], None)
    environment |= {variables[flag]: value for flag, value in credentials.items() if value}
    other = Target(client_kwargs(endpoints, tls, user, session.timeout_s, session.limits, "against-"), environment)
    report = Path(_report_path(flags, name, configured))
    figures = Path(configured["figures"]) if "figures" in configured else None
    return Comparison(session, name, command, tested, other).run(report, figures, options)


def _launcher_options() -> list[str]:
    """The options with which the archive's Python ignores the host's settings, and leaves its own files unchanged."""
    return ["-I"] * sys.flags.isolated + ["-B"] * sys.flags.dont_write_bytecode


def _locustfile(name: str) -> Path:
    if name in catalog.SCENARIOS:
        return Path(catalog.__file__).with_name("scenarios") / f"{name}.py"
    if name.startswith("-"):
        raise CommandFailed(f"the scenario must come before {name.partition('=')[0]}", EXIT_BAD_ARGUMENTS)
    if not name.endswith(".py"):
        hint = f"Choose one of {', '.join(catalog.SCENARIOS)}, or a locustfile that ends in .py."
        raise CommandFailed(f'unknown scenario "{name}"', EXIT_BAD_ARGUMENTS, hint)
    if not Path(name).is_file():
        raise CommandFailed(f"{name}: no such file", EXIT_BAD_ARGUMENTS)
    return Path(name)


def _scenario_help(invocation: Invocation, spec: catalog.Spec) -> str:
    options = [(f"--{option.name}", f"{option.help} (default {option.default})") for option in spec.options]
    options += [(f"--{name}", text) for name, text in catalog.RESULT_OPTIONS.items()]
    return (
        f"{spec.summary}\n\nOptions:\n{align_columns(options)}\n{help_page(invocation.path)}"
        "For locust's options, run: locust --help\n"
    )


def _worker_options(session: Session) -> list[str]:
    """A worker gets everything from the master, except credentials. It may have endpoints of its own."""
    flags = session.flags
    for flag in session.command.flags:
        if flag.name in flags.changed:
            raise CommandFailed(f"--{flag.name} is an option of the master, not of a worker", EXIT_BAD_ARGUMENTS)
    return [f"--host={','.join(session.endpoints)}"] if flags.changed & {"endpoints", "discovery-srv"} else []


def _run_options(session: Session, name: str, configured: dict[str, str]) -> list[str]:
    """Locust's options for this command's flags. A default applies only if its option is not `configured`."""
    flags = session.flags
    _check_run_flags(flags)
    values = _values_from_flags(session, name, configured)
    users = str(values.get("users") or configured["users"])
    if not users.isdecimal() or not int(users):
        raise CommandFailed(f"users must be at least 1 in locust's configuration, not {users!r}", EXIT_BAD_ARGUMENTS)
    finds_max = flags["find-max"] or is_enabled(configured, "find-max")
    spawn_rate = _MAX_SPAWN_RATE if finds_max else min(int(users), _MAX_SPAWN_RATE)
    if "max-users" in flags.changed:
        values["max-users"] = flags["max-users"]
    # Locust listens on all interfaces by default, and anyone who reaches it could use this user's credentials.
    defaults = {"spawn-rate": spawn_rate, "web-host": "127.0.0.1"}
    has_bind_option = any(word.startswith("--master-bind") for word in flags.arguments)
    accepts_workers = is_enabled(configured, "master") or "master-bind-host" in configured or has_bind_option
    if not accepts_workers:  # for --processes
        port = configured.get("master-bind-port") or configured.get("master-port") or _free_port()
        defaults |= {"master-bind-host": "127.0.0.1", "master-bind-port": port, "master-port": port}
        values["master-host"] = "127.0.0.1"
    values |= {option: value for option, value in defaults.items() if option not in configured}
    result = [f"--{option}={value}" for option, value in values.items()]
    if flags["find-max"]:
        result.append("--find-max")
    return result + _interface_options(flags, configured)


def _check_run_flags(flags: ParsedFlags) -> None:
    seconds, fraction = divmod(flags["duration"], _SECOND_NS)
    for is_invalid, text in (
        (flags["users"] < 1, "--users must be at least 1"),
        (seconds < 0 or fraction, "--duration must be a whole number of seconds"),
        (flags["max-p99"] < 0, "--max-p99 must not be negative"),
        (not flags["prefix"], catalog.EMPTY_PREFIX),
    ):
        if is_invalid:
            raise CommandFailed(text, EXIT_BAD_ARGUMENTS)


def _values_from_flags(session: Session, name: str, configured: dict[str, str]) -> dict[str, object]:
    """Locust's options that correspond to a flag. The flag's default yields to a `configured` option."""
    flags = session.flags
    seconds = flags["duration"] // _SECOND_NS
    if flags["against"] and "duration" not in flags.changed:
        seconds = _ROUND_S
    report = _report_path(flags, name, configured)
    if not is_writable(report):
        raise CommandFailed(f"cannot write the report {report}: set --html", EXIT_BAD_ARGUMENTS)
    changed = flags.changed
    # A URL without a port is the site of another project's load test, which must not get this user's credentials.
    ignores_host = bool(re.fullmatch(r"https?://[^:]*", configured.get("host", "")))
    if ignores_host and "endpoints" not in changed:
        sys.stderr.write("Warning: a host in locust's configuration is used only if its URL has a port\n")
    from_flags = (
        ("host", ",".join(session.endpoints), "endpoints" in changed or "discovery-srv" in changed or ignores_host),
        ("prefix", flags["prefix"], "prefix" in changed),
        ("html", report, True),
        ("users", flags["users"], "users" in changed),
        ("max-p99", f"{flags['max-p99']}ns", "max-p99" in changed),
        ("run-time", f"{seconds}s" if seconds else "0", "duration" in changed),
    )
    values = {option: value for option, value, is_explicit in from_flags if is_explicit or option not in configured}
    if not seconds and "run-time" not in configured:
        del values["run-time"]
    return values


def _report_path(flags: ParsedFlags, name: str, configured: dict[str, str]) -> str:
    return str(flags["html"] or configured.get("html") or f"loadtest-{name}-{time.strftime('%Y%m%d-%H%M%S')}.html")


def _interface_options(flags: ParsedFlags, configured: dict[str, str]) -> list[str]:
    """Selects the web UI, or a run without it."""
    has_configured_web = "headless" in configured and not is_enabled(configured, "headless")
    has_web = flags["web"] if "web" in flags.changed else has_configured_web
    if has_web:
        return ["--headful"]
    return ["--headless"] if "only-summary" in configured else ["--headless", "--only-summary"]


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def _environment(session: Session) -> dict[str, str]:
    """This process's environment with the effective global flags, after prompting for passwords."""
    flags = session.flags
    kwargs = session.client_kwargs
    values = {
        flag.name: format_flag_value(flag, flags[flag.name])
        for flag in GLOBAL_FLAGS
        if flag.name in flags.changed and flag.name not in _RESOLVED_FLAGS
    }
    if kwargs["user"] is not None:
        values |= {"user": kwargs["user"], "password": kwargs["password"]}
    if kwargs["keyspace_user"] is not None:
        values["keyspace-user"] = f"{kwargs['keyspace_user']}:{kwargs['keyspace_password']}"
    inherited = {env_variable(flag, prefix) for flag in (*GLOBAL_FLAGS, *AGAINST) for prefix in PREFIXES}
    environment = {name: value for name, value in os.environ.items() if name not in inherited}
    if sys.flags.isolated:  # Python reads these even with -I
        environment.pop("PYTHONEXECUTABLE", None)
        environment.pop("__PYVENV_LAUNCHER__", None)
    return environment | {env_variable(flag): values[flag.name] for flag in GLOBAL_FLAGS if flag.name in values}
