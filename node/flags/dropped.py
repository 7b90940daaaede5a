"""Reports the flags and variables that a configuration file replaces (S8).

As in etcd they are ignored, with a warning. But the member must not start without a protection that one of them
requests.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from kvorum.base.cli.security_settings import is_empty
from kvorum.node.flags.checks import CheckFailed
from kvorum.node.flags.file_keys import IN_SECTIONS
from kvorum.node.flags.legacy import LEGACY_FLAGS
from kvorum.node.flags.protections import CLIENT, PEER, TlsFlags
from kvorum.node.flags.startup_log import DeferredLog, warning
from kvorum.node.flags.table import FLAGS, Flag
from kvorum.node.flags.values import READERS

_SECRET: Final = "cluster-secret"
_NOT_SETTINGS: Final = ("config-file", "version")


def _port_protections(port: TlsFlags) -> dict[str, tuple[str, ...]]:
    return {
        **dict.fromkeys((port.cert, port.key), (port.cert, _SECRET)),
        port.auto_tls: (port.auto_tls, port.cert, _SECRET),
        **dict.fromkeys((port.cert_auth, port.ca), (port.ca, _SECRET)),
        port.crl: (port.crl,),
        **dict.fromkeys(port.allowed_names, port.allowed_names),
    }


_PROTECTIONS: Final = {
    **_port_protections(CLIENT),
    **_port_protections(PEER),
    "client-cert-file": ("client-cert-file", CLIENT.cert, _SECRET),
    "peer-client-cert-file": ("peer-client-cert-file", PEER.cert, _SECRET),
    "peer-secret": ("peer-secret", _SECRET),
    **{name: (name,) for name in (_SECRET, "enable-auth", "discovery-cacert", "discovery-cert", "discovery-user")},
}
"""Each setting that requests a protection, with the file's settings of which any one provides it."""


def check_dropped(
    given: Mapping[str, object], environ: Mapping[str, str], in_file: Mapping[str, object], path: str
) -> list[DeferredLog]:
    """Returns a warning for each flag and variable. Raises CheckFailed if one has a protection that the file lacks."""
    log_records = []
    lost = {}
    for name, spelling, value in _dropped_settings(given, environ):
        log_records.append(warning("setting is ignored beside the configuration file", setting=spelling, path=path))
        is_requested = name in _PROTECTIONS and value is not False and not is_empty(value)
        if is_requested and not any(in_file.get(other) for other in (name, *_PROTECTIONS[name])):
            lost[spelling] = IN_SECTIONS.get(name, name)
    if lost:
        raise CheckFailed(
            f"the configuration file replaces all flags and variables, so {', '.join(lost)} would have no effect: "
            f"set {', '.join(dict.fromkeys(lost.values()))} in {path}, or remove what you do not want"
        )
    return log_records


def _dropped_settings(given: Mapping[str, object], environ: Mapping[str, str]) -> Iterator[tuple[str, str, object]]:
    """Yields the name, the spelling and the value of each flag and variable."""
    for flag in (*FLAGS.values(), *LEGACY_FLAGS.values()):
        if flag.name in _NOT_SETTINGS:
            continue
        if flag.name in given:
            yield flag.name, f"--{flag.name}", given[flag.name]
        if text := environ.get(flag.env_variable):
            yield flag.name, flag.env_variable, _variable_value(flag, text)


def _variable_value(flag: Flag, text: str) -> object:
    """An invalid value stays text, so that one such as `yes` counts as a request."""
    try:
        return READERS[flag.kind](text)
    except ValueError:
        return text
