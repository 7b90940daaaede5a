"""Translates the command line, environment and configuration file of a running etcd into a member's settings."""

from collections.abc import Callable, Sequence
from pathlib import PurePath
from typing import Final, NamedTuple

from kvorum.base.net.origins import read_hosts, read_origins
from kvorum.base.runtime.exit import StartFailed
from kvorum.install.interfaces import Values
from kvorum.install.layout import MEMBER
from kvorum.node.flags.build import FlagValues
from kvorum.node.flags.checks import CheckFailed
from kvorum.node.flags.command_line import UsageError, read_command_line
from kvorum.node.flags.config_file import read_config_file, setting_texts
from kvorum.node.flags.legacy import LEGACY_FLAGS, PREFIX, RENAMED
from kvorum.node.flags.protections import CLIENT, unmet_protections, uses_auto_tls
from kvorum.node.flags.table import FLAGS, IGNORED, NO_EFFECT, SETTINGS
from kvorum.node.flags.values import READERS, ValueKind
from kvorum.node.flags.yaml_text import read_yaml
from kvorum.node.remote.remote_cluster import RemoteMember

_DROPPED: Final = (
    *("data-dir", "wal-dir", "config-file", "force-new-cluster", "version"),
    *("logger", "log-outputs", "enable-log-rotation", "log-rotation-config-json"),
)
"""etcd's own files stay untouched, so the member gets the installer's directories and logs to the journal."""
_DROPPED_PREFIXES: Final = ("initial-cluster", "discovery", "proxy")
"""These describe the cluster's first day. The live member list takes their place."""
_KNOWN: Final = {**FLAGS, **LEGACY_FLAGS, **IGNORED}
_ETCD_FLAGS: Final = {flag.env_variable: flag for flag in _KNOWN.values() if "(kvorum only)" not in flag.help}
"""By their variables. etcd ignores a variable such as ETCD_ADDRESS, which scripts set for their own use."""


class Translation(NamedTuple):
    values: dict[str, str]
    obstacles: list[str]
    warnings: list[str]


def translate(arguments: Sequence[str], environ: Values, directory: str, read: Callable[[str], bytes]) -> Translation:
    """`directory` is etcd's working directory. As in etcd, a configuration file replaces all other settings."""
    result = Translation({}, [], [])
    for word in _joined_flags(arguments):
        _read_flag(word, result)
    if path := result.values.get("config-file", environ.get("ETCD_CONFIG_FILE")):
        result = _read_file(str(PurePath(directory, path)), read)
    else:
        _read_environment(environ, result)
    values = {_current_name(name): value for name, value in result.values.items() if value}
    values = {name: value for name, value in values.items() if _is_kept(name)}
    values |= {name: str(PurePath(directory, values[name])) for name in MEMBER.inputs if name in values}
    values.setdefault("name", "default")
    values.setdefault("initial-advertise-peer-urls", values.get("listen-peer-urls", "http://localhost:2380"))
    values, obstacles, warnings = _without_unmatchable(values)
    return Translation(values, result.obstacles + obstacles, result.warnings + warnings)


def _joined_flags(arguments: Sequence[str]) -> list[str]:
    """Returns each flag as one word, so that an unknown one does not hide the others."""
    words: list[str] = []
    takes_value = False
    for argument in arguments:
        if takes_value or (words and not argument.startswith("-")):
            words[-1] += f"={argument}"
            takes_value = False
            continue
        flag = _KNOWN.get(argument.lstrip("-"))
        takes_value = flag is not None and flag.kind not in (ValueKind.BOOL, ValueKind.IGNORED)
        words.append(argument)
    return words


def _read_flag(word: str, result: Translation) -> None:
    try:
        read_command_line([word], result.values)
    except UsageError as error:
        result.obstacles.append(f"kvorum does not accept a setting of etcd ({error}): restart etcd without it")


def _read_environment(environ: Values, result: Translation) -> None:
    for variable, text in sorted(environ.items()):
        if not (text and variable.startswith("ETCD_")) or variable in ("ETCD_VERSION", "ETCD_UNSUPPORTED_ARCH"):
            continue
        flag = _ETCD_FLAGS.get(variable)
        if flag is None:
            result.warnings.append(f"etcd's variable {variable} is left out, because kvorum has no such setting")
        elif flag.name not in result.values:
            _read_flag(f"--{flag.name}={text}", result)


def _read_file(path: str, read: Callable[[str], bytes]) -> Translation:
    try:
        _, records = read_config_file(path, read)
    except (CheckFailed, StartFailed) as error:
        return Translation({}, [f"kvorum does not accept {path}: {error}"], [])
    keys = [record.fields["key"] for record in records if record.msg.startswith("unknown key")]
    warnings = [f"{key} of {path} is left out, because kvorum has no such setting" for key in keys]
    return Translation(setting_texts(read_yaml(read(path))), [], warnings)


def _current_name(name: str) -> str:
    return name.removeprefix(PREFIX) if name.removeprefix(PREFIX) in RENAMED else name


def _is_kept(name: str) -> bool:
    has_effect = name not in SETTINGS or SETTINGS[name].support is not NO_EFFECT
    return has_effect and name not in _DROPPED and not name.startswith(_DROPPED_PREFIXES)


def ignored_settings(values: Values) -> dict[str, str]:
    """Returns the settings that had no effect in etcd but would stop or restrict a member, each with the reason.

    A setting that etcd has enforced is never among them.
    """
    parsed = FlagValues({name: READERS[SETTINGS[name].kind](text) for name, text in values.items() if name in SETTINGS})
    unmet = list(unmet_protections(parsed))
    enforced = {each.name for each in unmet if each.trusts_host_cas}
    ignored = {each.name: each.reason for each in reversed(unmet) if each.name not in enforced}
    if uses_auto_tls(parsed, CLIENT):
        names = filter(parsed.explicit.get, CLIENT.verification)
        ignored |= dict.fromkeys(names, "has no effect in etcd beside --auto-tls")
    return ignored


def _without_unmatchable(values: Values) -> Translation:
    """Leaves out the entries of --cors and --host-whitelist that no request has matched."""
    result = Translation(dict(values), [], [])
    for name, read in (("cors", read_origins), ("host-whitelist", read_hosts)):
        kept: list[str] = []
        for entry in filter(None, result.values.pop(name, "").split(",")):
            try:
                kept += sorted(read([entry]))
            except ValueError as error:
                result.warnings.append(f"an entry of etcd is left out ({error})")
        if kept:
            result.values[name] = ",".join(kept)
        elif name == "host-whitelist" and name in values:  # Without the list, every host would be allowed.
            result.obstacles.append("no request can match etcd's --host-whitelist: restart etcd with host names in it")
    return result


def membership_obstacles(name: str, members: Sequence[RemoteMember]) -> list[str]:
    """Returns the reasons why etcd's members cannot all become voters of one cluster."""
    names = [member.name for member in members]
    obstacles = [] if name in names else [f"etcd's member list has no member named {name}"]
    for member in members:
        if not member.name:
            obstacles.append(f"etcd's member {member.id:x} has never started: start or remove it")
        elif member.is_learner:
            obstacles.append(f"etcd's member {member.name} is a learner: promote or remove it")
    repeated = sorted({each for each in names if each and names.count(each) > 1})
    return obstacles + [f"several of etcd's members are named {each}: restart them with own names" for each in repeated]


def membership_settings(own: RemoteMember, members: Sequence[RemoteMember]) -> dict[str, str]:
    """Returns the URLs as the cluster has registered them, which etcd's flags need not show."""
    return {
        "join": ",".join(sorted(member.peer_urls[0] for member in members)),
        "initial-advertise-peer-urls": ",".join(own.peer_urls),
        "advertise-client-urls": ",".join(own.client_urls),
    }
