"""The member's `--help`, usage and `--version` output (S10, S13, S14)."""

import os
import sys
import textwrap
from typing import Final

from kvorum import API_VERSION, __version__
from kvorum.node.flags.gates import GATES
from kvorum.node.flags.table import GROUPS, Flag, Support
from kvorum.node.flags.values import ValueKind

USAGE: Final = """\
Usage:

  kvorum [flags]
    Start a member.

  kvorum --version
    Print version information.

  kvorum -h | --help
    List all flags.

  kvorum gateway
    Run a TCP gateway that forwards connections to cluster members. See kvorum gateway start --help.

  kvorum grpc-proxy
    Run a gRPC proxy that serves many clients over a few cluster connections. See kvorum grpc-proxy start --help.

  kvorum install ROLE | upgrade | uninstall ROLE | renew
    Run a member, proxy, gateway or backup under systemd. See kvorum install --help.

  kvorum --config-file FILE
    Start a member from a YAML configuration file. Other flags and environment variables are ignored.
"""

_RULES: Final = """\
Flags take one or two hyphens. A value follows "=" or is the next argument; a boolean flag takes no value, "=true" or
"=false". The environment variable ETCD_SOME_NAME sets --some-name; setting both is an error. The older
--experimental-some-name spellings of etcd 3.5 and 3.6 are still accepted.
"""

_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64", "armv7l": "arm", "i686": "386"}


def help_text() -> str:
    parts = [USAGE, _RULES]
    for group, flags in GROUPS.items():
        parts.append(f"{group}:\n" + "".join(_flag_text(flag) for flag in flags))
    gates = [
        _entry(f"{name}={str(gate.default).lower()} ({gate.stage.name.lower()})", gate.help, ignored=gate.is_ignored)
        for name, gate in GATES.items()
    ]
    return "\n".join([*parts, "Feature gates:\n" + "".join(gates)])


def _flag_text(flag: Flag) -> str:
    default = flag.default if flag.kind is not ValueKind.BOOL or flag.default == "true" else "false"
    return _entry(f"--{flag.name} '{default}'", flag.help, ignored=flag.support is Support.NO_EFFECT)


def _entry(title: str, description: str, *, ignored: bool) -> str:
    if ignored:
        description += " Ignored; accepted for compatibility with etcd."
    lines = textwrap.wrap(description, 112, initial_indent="    ", subsequent_indent="    ")
    return f"  {title}\n" + "\n".join(lines) + "\n"


def version_text() -> str:
    """Four lines in etcd's format, which tools parse, followed by kvorum's version."""
    machine = os.uname().machine
    python = ".".join(map(str, sys.version_info[:3]))
    return (
        f"etcd Version: {API_VERSION}\n"
        "Git SHA: none\n"
        f"Go Version: none (Python {python})\n"
        f"Go OS/Arch: {sys.platform}/{_ARCHITECTURES.get(machine, machine)}\n"
        f"kvorum Version: {__version__}\n"
    )
