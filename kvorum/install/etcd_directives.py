"""Carries the directives of etcd's unit over to the member's. This module is pure.

A directive is carried over, or replaced by one of the member's own unit, or else an obstacle. So one that is unknown
here, such as a later systemd's, cannot be lost silently.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from fnmatch import fnmatchcase
from typing import Final, NamedTuple

from kvorum.install.interfaces import EtcdUnit
from kvorum.install.layout import MEMBER, ROLES
from kvorum.install.units import Unit

_CARRIED: Final = (
    *("After", "Before", "Wants", "Requires", "Requisite", "BindsTo", "PartOf", "Conflicts", "OnFailure"),
    *("*MountsFor", "*PathIsMountPoint"),
    *("IPAddress*", "IP*FilterPath", "RestrictNetworkInterfaces", "ProtectHostname", "ProtectProc"),
    *("Nice", "CPU*", "StartupCPU*", "Allowed*", "NUMA*", "IO*", "StartupIO*", "BlockIO*"),
    *("MemoryMin", "MemoryLow", "MemoryHigh", "MemoryMax", "MemoryLimit", "Memory*SwapMax"),
    *("OOMScoreAdjust", "ManagedOOM*", "LimitCORE", "LimitMEMLOCK", "LogRateLimit*", "*Accounting"),
)
_MINIMUMS: Final = {"LimitNOFILE": 65536, "LimitNPROC": 512, "TasksMax": 512}
"""These are carried over only if they are at least as high. A member has more processes and open files than etcd."""
_REPLACED: Final = (
    *("Description", "Documentation", "DefaultDependencies", "StartLimit*", "X-*"),
    *("Type", "NotifyAccess", "ExecStart", "ExecReload", "PIDFile", "PermissionsStartOnly"),
    *("Restart*", "Timeout*", "Kill*", "SuccessExitStatus", "Environment*", "Standard*", "Syslog*"),
    *("User", "Group", "SupplementaryGroups", "DynamicUser", "AmbientCapabilities", "RemoveIPC"),
    *("StateDirectory*", "RuntimeDirectory*", "LogsDirectory*", "CacheDirectory*", "ConfigurationDirectory*"),
    *("ReadWrite*", "ReadOnly*", "LimitNOFILE", "Slice"),
)
"""These concern only etcd's own process and files. The slice comes from systemd, because it may be implicit."""
_OFF: Final = ("no", "false", "off", "0")
_HEADING: Final = "# kvorum has carried these directives over from {unit}. You may edit this file.\n"


class Directive(NamedTuple):
    section: str
    key: str
    value: str


class Carried(NamedTuple):
    drop_in: str
    obstacles: list[str]
    notes: list[str]


def carry_over(name: str, etcd: EtcdUnit, member: Unit, dropped: Collection[str]) -> Carried:
    """`name` is that of etcd's unit, and `dropped` has the keys that the operator has chosen to lose."""
    directives = [each for text in etcd.texts for each in _parse(text, name)]
    effective = _effective(directives)
    kept = [each for each in directives if _is_carried(each.key, effective.get(each.key, ""))]
    kept += [Directive("Service", key, value) for key, value in etcd.observed.items() if key not in effective]
    kept = [each for each in kept if each.key not in dropped]
    keys = sorted({each.key for each in kept})
    result = Carried("", [], [f"The member's unit keeps {_listed(keys)} of {name}."] if keys else [])

    # etcd's unit is still started, although skipped. So it passes the order on to units that are not loaded now.
    own_units = {f"{role.unit}.service" for role in ROLES}
    later = [name, *(other for other in etcd.later_units if other not in own_units)]
    kept.append(Directive("Unit", "Before", " ".join(later)))

    lost = [key for key, value in effective.items() if key not in keys and _matters(key, value, member)]
    for key in lost:
        if key in dropped:
            result.notes.append(f"Warning: {key}= of {name} is left out.")
        else:
            result.obstacles.append(
                f"{name} has {key}=, which cannot be carried over: set it in a drop-in of {MEMBER.unit}.service, "
                f"or add --drop-directives={','.join(lost)}"
            )
    return result._replace(drop_in=_HEADING.format(unit=name) + _format(kept))


def _parse(text: str, unit: str) -> Iterator[Directive]:
    """Yields the directives of [Unit] and [Service], with the instance of a template filled in."""
    instance = unit.partition("@")[2].removesuffix(".service")
    lines = [line for line in text.splitlines() if not line.lstrip().startswith(("#", ";"))]
    section = ""
    for line in map(str.strip, "\n".join(lines).replace("\\\n", " ").splitlines()):
        key, equals, value = line.partition("=")
        if line.startswith("["):
            section = line.strip("[]")
        elif equals and section in ("Unit", "Service"):
            value = re.sub(r"%[%iI]", lambda match: match[0] if match[0] == "%%" else instance, value)
            yield Directive(section, key.strip(), value.strip())


def _effective(directives: Sequence[Directive]) -> dict[str, str]:
    """Returns the last value of each key. An empty one resets a key."""
    last = {each.key: each.value for each in directives}
    return {key: value for key, value in last.items() if value}


def _matches(key: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(key, pattern) for pattern in patterns)


def _is_carried(key: str, last_value: str) -> bool:
    if key not in _MINIMUMS:
        return _matches(key, _CARRIED)
    soft_limit = last_value.partition(":")[0]
    return soft_limit == "infinity" or (soft_limit.isdecimal() and int(soft_limit) >= _MINIMUMS[key])


def _matters(key: str, value: str, member: Unit) -> bool:
    """Whether its loss would change what the unit does."""
    is_set_by_member = bool(member.values(re.escape(key))) or f"\n{key}=" in member.text
    is_off = value.lower() in _OFF and not key.startswith("Limit")
    return not (is_off or is_set_by_member or _matches(key, _REPLACED))


def _listed(keys: Sequence[str]) -> str:
    return ", ".join(f"{key}=" for key in keys)


def _format(directives: Sequence[Directive]) -> str:
    lines = []
    for section in ("Unit", "Service"):
        lines.append(f"[{section}]\n")
        lines += [f"{each.key}={each.value}\n" for each in directives if each.section == section]
    return "".join(lines)
