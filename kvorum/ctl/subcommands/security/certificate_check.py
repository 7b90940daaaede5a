"""`kvorumctl certificate check`: tries each certificate in each of its uses, without a cluster."""

from typing import Any, Final

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.base.cli.flags import ParsedFlags
from kvorum.base.net.certificates import is_valid_host
from kvorum.base.wire.tls import UnusableFile, client_context
from kvorum.base.wire.tls.causes import CLIENT, SERVER
from kvorum.base.wire.tls.checks import find_problems
from kvorum.ctl.session import Session

_PAIRS: Final = {
    "cert-file": "key-file",
    "peer-cert-file": "peer-key-file",
    "peer-client-cert-file": "peer-client-key-file",
    "cert": "key",
}
_USAGE: Final = "certificate check needs --cert-file, --peer-cert-file or --cert, each with its key, and no arguments"


def check(invocation: Invocation) -> None:
    invocation.require_arguments(0, _USAGE)
    # The variables may name the files of another cluster, such as a migration's target.
    session = Session(invocation, environ={} if invocation.flags.changed & _PAIRS.keys() else None)
    session.check_format()
    flags = session.flags
    if error := _flag_error(flags):
        raise CommandFailed(error, EXIT_BAD_ARGUMENTS)
    for ca in filter(None, (flags["trusted-ca-file"], flags["cacert"])):  # one of them may verify nothing below
        try:
            client_context(ca=ca)
        except UnusableFile as unusable:
            raise CommandFailed(str(unusable)) from None
    peer_client = "peer-client-cert-file" if flags["peer-client-cert-file"] else "peer-cert-file"
    results: list[dict[str, Any]] = []
    lines = []
    for use, purpose, name, ca, hosts in (
        ("server", SERVER, "cert-file", flags["cacert"] or flags["trusted-ca-file"], flags["host"]),
        ("peer server", SERVER, "peer-cert-file", flags["peer-trusted-ca-file"], flags["peer-host"]),
        ("peer client", CLIENT, peer_client, flags["peer-trusted-ca-file"], ()),
        ("client", CLIENT, "cert", flags["trusted-ca-file"] or flags["cacert"], ()),
    ):
        if file := flags[name]:
            problems = find_problems(purpose, file, flags[_PAIRS[name]], ca, hosts)
            results.append({"file": file, "used_as": use, "ca_file": ca, "problems": problems})
            lines.append(f"{'FAILED' if problems else 'ok'}: {file} as a {use}, with {ca or 'the system CA bundle'}\n")
            lines += [f"  {problem}\n" for problem in problems]
    session.show(None, lambda: "".join(lines), json={"certificates": results})
    if failed := sum(bool(result["problems"]) for result in results):
        raise CommandFailed(f"{failed} of {len(results)} checks failed")


def _flag_error(flags: ParsedFlags) -> str:
    """A flag that nothing would check is an error, or the operator would believe that it has passed."""
    needs = {name: [other] for pair in _PAIRS.items() for name, other in (pair, pair[::-1])} | {
        "host": ["cert-file"],
        "peer-host": ["peer-cert-file"],
        "trusted-ca-file": ["cert-file", "cert"],
        "peer-trusted-ca-file": ["peer-cert-file", "peer-client-cert-file"],
    }
    for name, others in needs.items():
        if name in flags.changed and not flags[name]:
            return f"--{name} must not be empty"
        if flags[name] and not any(flags[other] for other in others):
            return f"--{name} needs --{' or --'.join(others)}"
    for host in (*flags["host"], *flags["peer-host"]):
        if not is_valid_host(host.removesuffix(".")):
            return f"{host!r} is not a host name or an IP address, without a scheme and a port"
    return "" if any(flags[name] for name in _PAIRS) else _USAGE
