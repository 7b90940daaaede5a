"""Translates the command line, environment and configuration file of a running etcd into a member's settings."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import PurePath
from typing import Final, NamedTuple

from kvorum.base.cli.redaction import without_value
from kvorum.base.net.origins import read_hosts, read_origins
from kvorum.base.runtime.exit import StartFailed
from kvorum.install.interfaces import Values
from kvorum.install.layout import MEMBER
from kvorum.install.own_files import TOKEN_KEY
from kvorum.node.flags.build import FlagValues
from kvorum.node.flags.checks import CheckFailed
from kvorum.node.flags.command_line import UsageError, read_command_line
from kvorum.node.flags.config_file import read_document, read_settings, setting_texts
from kvorum.node.flags.document import Section, Value
from kvorum.node.flags.file_keys import IN_SECTIONS, KEYS, Keys
from kvorum.node.flags.legacy import LEGACY_FLAGS, PREFIX, RENAMED
from kvorum.node.flags.protections import CLIENT, unmet_protections, uses_auto_tls
from kvorum.node.flags.table import FLAGS, IGNORED, NO_EFFECT, SETTINGS
from kvorum.node.flags.values import READERS, ValueKind
from kvorum.node.remote.remote_cluster import RemoteMember

_DROPPED: Final = (
    *("data-dir", "wal-dir", "config-file", "force-new-cluster", "version"),
    *("logger", "log-outputs", "enable-log-rotation", "log-rotation-config-json"),
)
"""etcd's own files stay untouched, so the member gets the installer's directories and logs to the journal."""
_DROPPED_PREFIXES: Final = ("initial-cluster", "discovery", "proxy")
"""These describe the cluster's first day. The live member list takes their place."""
_KNOWN: Final = {**FLAGS, **LEGACY_FLAGS, **IGNORED}
_KVORUM_ONLY: Final = {flag.name for flag in _KNOWN.values() if "(kvorum only)" in flag.help}
_ETCD_FLAGS: Final = {flag.env_variable: flag for flag in _KNOWN.values() if flag.name not in _KVORUM_ONLY}
"""By their variables. etcd ignores a variable such as ETCD_ADDRESS, which scripts set for their own use."""
_NOT_IN_FILE: Final = ("client-crl-file", "peer-crl-file")
"""etcd has these only as flags."""
_SECTION_KEYS: Final = ("allowed-cn", "allowed-hostname", "skip-client-san-verification", "reuse-port", "reuse-address")
_UNTAGGED_KEYS: Final = ("clienttlsinfo", "peertlsinfo", "clientautotls", "peerautotls", "hostwhitelist", "socketopts")
"""Go fills the fields of these names although they have no tag, so they must not pass for ignored."""


class Translation(NamedTuple):
    values: dict[str, str]
    obstacles: list[str]
    warnings: list[str]


class Program(NamedTuple):
    """etcd's executable, which shows the settings of exactly its release.

    Go keeps the name of each flag in it, and the tag of each key of the file. A packed executable shows nothing, and
    then counts as having them all.
    """

    contains: Callable[[str], bool]

    def has_flag(self, name: str) -> bool:
        return self.contains(name) or not self._is_readable()

    def has_key(self, key: str) -> bool:
        return self.contains(f'json:"{key}"') or self.contains(f'json:"{key},') or not self._is_readable()

    def _is_readable(self) -> bool:
        return self.contains('json:"data-dir"')


def translate(
    arguments: Sequence[str], environ: Values, directory: str, read: Callable[[str], bytes], program: Program
) -> Translation:
    """`directory` is etcd's working directory. As in etcd, a configuration file replaces all other settings.

    The result has no values if that file is rejected.
    """
    result = Translation({}, [], [])
    for word in _joined_flags(arguments):
        _read_flag(word, result)
    if path := result.values.get("config-file", environ.get("ETCD_CONFIG_FILE")):
        result = _read_file(str(PurePath(directory, path)), read, program)
        if result.obstacles:
            return result
    else:
        _read_environment(environ, program, result)
    values = {_current_name(name): value for name, value in result.values.items() if value}
    values = {name: value for name, value in values.items() if _is_kept(name)}
    values |= {name: str(PurePath(directory, values[name])) for name in MEMBER.inputs if name in values}
    if "auth-token" in values:
        values["auth-token"] = _with_absolute_keys(values["auth-token"], directory)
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


def _read_environment(environ: Values, program: Program, result: Translation) -> None:
    for variable, text in sorted(environ.items()):
        if not (text and variable.startswith("ETCD_")) or variable in ("ETCD_VERSION", "ETCD_UNSUPPORTED_ARCH"):
            continue
        flag = _ETCD_FLAGS.get(variable)
        if flag is None:
            result.warnings.append(f"etcd's variable {variable} is left out, because kvorum has no such setting")
        elif not program.has_flag(flag.name):
            result.warnings.append(f"etcd's variable {variable} is left out, because etcd ignores it")
        elif flag.name not in result.values:
            _read_flag(f"--{flag.name}={text}", result)


def _read_file(path: str, read: Callable[[str], bytes], program: Program) -> Translation:
    try:
        document = read_document(path, read)
        ignored: list[str] = []
        if document is not None:
            document = _as_etcd_reads(document, KEYS, "", program, ignored)
        _, records = read_settings(path, document)
    except (CheckFailed, StartFailed) as error:
        return Translation({}, [f"kvorum does not accept {path}: {error}"], [])
    keys = [record.fields["key"] for record in records if record.msg.startswith("unknown key")]
    warnings = [f"{key} of {path} is left out, because kvorum has no such setting" for key in keys]
    warnings += [f"{key} of {path} is left out, because etcd ignores it" for key in ignored]
    return Translation(setting_texts(document), [], warnings)


def _as_etcd_reads(section: Section, keys: Keys, prefix: str, program: Program, ignored: list[str]) -> Section:
    """Returns the section without the keys that etcd ignores, and appends those to `ignored`. Raises CheckFailed."""
    kept: list[tuple[str, Value]] = []
    for key, value in section.settings:
        name = key.casefold()
        entry = keys.get(name)
        if not prefix and name in _UNTAGGED_KEYS:
            raise CheckFailed(f"etcd takes {key} as an internal setting: restart it with the documented keys or flags")
        if not _is_read(prefix + name, entry, program):
            ignored.append(without_value(prefix + key))
        elif isinstance(value, Section) and isinstance(entry, Mapping) and name != "discovery-config":
            kept.append((key, _as_etcd_reads(value, entry, f"{name}.", program, ignored)))
        else:
            kept.append((key, value))
    return Section(tuple(kept))


def _is_read(path: str, entry: str | Keys | None, program: Program) -> bool:
    """Whether etcd reads this key. The program shows its keys, but not the sections to which they belong."""
    section, _, name = path.rpartition(".")
    if entry is None:
        is_misplaced = name in KEYS if section else name in (*_SECTION_KEYS, *IN_SECTIONS)
        return not is_misplaced and program.has_key(name)
    if isinstance(entry, str):
        is_extension = path != IN_SECTIONS.get(entry, path) or entry in _NOT_IN_FILE
        if is_extension or entry in _KVORUM_ONLY:
            return False
    return program.has_key(name)


def _with_absolute_keys(auth_token: str, directory: str) -> str:
    return TOKEN_KEY.sub(lambda match: f"{match['option']}={PurePath(directory, match['path'])}", auth_token)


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
