"""The settings for production that a role gets at its first installation, unless the operator gives others."""

from typing import Final, NamedTuple

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.cli.flags import BOOL, parse_int64, parse_value
from kvorum.base.net.urls import ip_text, parse_host_port
from kvorum.base.runtime.memory import member_plan, proxy_plan
from kvorum.base.sizes import parse_size
from kvorum.base.telemetry.log import JOURNAL
from kvorum.base.telemetry.streams import STREAM_NAMES
from kvorum.install.interfaces import Values
from kvorum.install.layout import BACKUP, GATEWAY, MEMBER, PROXY, Role
from kvorum.install.units import Unit

WITHOUT_MTLS_HINT: Final = "To let any client connect, add --without-mtls."


class MetricsPort(NamedTuple):
    flag: str
    default_client_port: int
    distance: int
    """From the client port."""
    scheme: str = "http://"


METRICS: Final = {
    MEMBER: MetricsPort("listen-metrics-urls", 2379, 2),
    PROXY: MetricsPort("metrics-addr", 23790, 1),
    GATEWAY: MetricsPort("metrics-addr", 23790, 2),
    BACKUP: MetricsPort("listen-metrics", 2379, 4, scheme=""),
}


def for_role(role: Role, unit: Unit, given: Values, memory_bytes: int) -> dict[str, str]:
    """Returns the defaults that go with the given flags."""
    defaults = metrics(role, given)
    if role not in (MEMBER, PROXY):
        return defaults
    if role == MEMBER:
        defaults["data-dir"] = role.state_dir
    defaults["audit-log-path"] = f"{role.log_dir}/audit.log"
    defaults |= _log_rotation(given)
    if not unit.memory_limit_bytes(memory_bytes):  # The server detects that limit, unless it has the flag.
        defaults["memory-limit"] = _memory_limit(role, given, memory_bytes)
    return defaults


def monitoring_flags(role: Role) -> list[str]:
    """Returns the names of the defaults whose absence has no other symptom."""
    flags = [METRICS[role].flag]
    if role in (MEMBER, PROXY):
        flags.append("audit-log-path")
    return flags


def has_outdated_memory_limit(role: Role, unit: Unit, values: Values, memory_bytes: int) -> bool:
    """Whether the settings have the default limit, although the unit has got a lower one since."""
    if "memory-limit" not in values or values["memory-limit"] != _memory_limit(role, values, memory_bytes):
        return False
    return 0 < unit.memory_limit_bytes(memory_bytes) < parse_size(values["memory-limit"])


def metrics(role: Role, given: Values) -> dict[str, str]:
    """Returns the flag that serves the metrics beside the client port."""
    flag, default_port, distance, scheme = METRICS[role]
    try:
        host, port = parse_host_port(given.get("listen-addr") or given.get("address", "127.0.0.1"), default_port)
    except ValueError:  # It is a Unix socket, or the server's parser reports it.
        host, port = "127.0.0.1", default_port
    if ":" in host:
        host = f"[{host}]"
    elif not ip_text(host) and host != "localhost":
        host = "0.0.0.0"
    return {flag: f"{scheme}{host}:{port + distance}"}


def _log_rotation(given: Values) -> dict[str, str]:
    outputs = {given.get("audit-log-path"), *given.get("log-outputs", "").split(",")}
    has_log_file = bool(outputs - {"", JOURNAL, *STREAM_NAMES})
    if has_log_file and parse_value(BOOL, given.get("enable-log-rotation") or "1"):
        return {"enable-log-rotation": "true", "log-rotation-config-json": '{"maxsize":100,"maxbackups":10}'}
    return {}


def _memory_limit(role: Role, given: Values, memory_bytes: int) -> str:
    """Returns half of the memory, or the server's minimum if that is more."""
    return f"{max(memory_bytes // 2, min_memory_bytes(role, given)) >> 20}MiB"


def min_memory_bytes(role: Role, given: Values) -> int:
    """Returns the least memory that a member or proxy needs under load."""
    processes = max(1, parse_int64(given.get("front-workers") or given.get("workers") or "1"))
    plan = (member_plan if role == MEMBER else proxy_plan)(processes, has_audit=True)
    return plan.min_bytes


def check_first_flags(role: Role, values: Values, *, without_mtls: bool) -> None:
    """The servers' own defaults are for a test on one machine."""
    if role in (PROXY, GATEWAY) and not values.keys() & {"join", "endpoints", "discovery-srv"}:
        raise CommandFailed(f"a {role.name} needs {'--join' if role == PROXY else '--endpoints'}")
    if role == BACKUP and not values.keys() & {"endpoints", "discovery-srv"}:
        raise CommandFailed("without a member's cluster secret, a backup needs --endpoints, --cacert, --cert and --key")
    has_mtls = values.keys() & {"cluster-secret", "credentials", "trusted-ca-file"}
    if role in (MEMBER, PROXY) and not (has_mtls or without_mtls):
        flag, command = ("cluster-secret", "create") if role == MEMBER else ("credentials", "issue --proxy")
        raise CommandFailed(
            f"a {role.name} needs --{flag}, from `kvorumctl secret {command}`, or your own certificates",
            hint=WITHOUT_MTLS_HINT,
        )
