"""The image's health check. It reads the settings of the container's server, so it needs none of its own.

A member must pass /livez. A proxy or gateway must accept a connection. Any other command passes while it runs.
"""

import http.client
import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from importlib import import_module
from pathlib import Path

from kvorum.__main__ import COMMANDS
from kvorum.base.cli.flags import parse as parse_flags
from kvorum.base.net.http import Connection
from kvorum.base.net.urls import parse_url
from kvorum.base.runtime.utf8 import UTF8_MODE
from kvorum.base.wire.tls import client_context
from kvorum.node.config import Config, ProxyMode
from kvorum.node.flags import Start, parse

TIMEOUT_S = 5.0


def server_arguments(command: Sequence[str]) -> Sequence[str] | None:
    """The arguments of `python …/kvorum` or `python -m kvorum`, or None for another command."""
    if not command or not Path(command[0]).name.startswith("python"):
        return None
    rest = command[3:] if tuple(command[1:3]) == UTF8_MODE else command[1:]
    rest = rest[1:] if rest[:1] == ["-m"] else rest
    return rest[1:] if rest and Path(rest[0]).name == "kvorum" else None


def find_server() -> tuple[Sequence[str], Mapping[str, str]] | None:
    """The arguments and environment of the server, which need not be PID 1: `--init` or a shell may precede it."""
    for pid in sorted(int(path.name) for path in Path("/proc").iterdir() if path.name.isdigit()):
        with suppress(OSError):  # the process has exited
            command, variables = (
                os.fsdecode(Path(f"/proc/{pid}/{name}").read_bytes()).split("\0")[:-1]
                for name in ("cmdline", "environ")
            )
            if (arguments := server_arguments(command)) is not None:
                return arguments, dict(variable.partition("=")[::2] for variable in variables)
    return None


def address_of(text: str) -> tuple[str, int] | str:
    """Linux connects to this machine if the host is a wildcard."""
    if text.startswith(("unix:", "unixs:")):
        return parse_url(text).socket_path
    host, _, port = text.rpartition("/")[2].rpartition(":")
    return host.strip("[]") or "0.0.0.0", int(port)


def check_port(text: str) -> None:
    with closing(Connection(address_of(text), TIMEOUT_S)) as connection:
        connection.connect()


def check_member(config: Config, environ: Mapping[str, str]) -> None:
    """It prefers a plain URL. With mTLS it presents kvorumctl's certificate, or else the member's own."""
    urls = (*(config.listen_client_http_urls or config.listen_client_urls), *config.listen_metrics_urls)
    url = min(urls, key=lambda url: url.is_secure)
    context = None
    if url.is_secure and (tls := config.client_tls) is not None:
        certificate, key = (
            environ.get(f"KVORUMCTL_{name}") or environ.get(f"ETCDCTL_{name}") or own
            for name, own in (("CERT", tls.cert_file), ("KEY", tls.key_file))
        )
        context = client_context(certificate=certificate, key=key, verify=False, alpn=["http/1.1"])
    connection = Connection(address_of(str(url)), TIMEOUT_S, context)
    host = min(config.host_whitelist - {"*"}, default="localhost")
    with connection.deadline(TIMEOUT_S):
        response, body = connection.send_request("/livez", headers={"Host": host})
    if response.status != 200:
        raise OSError(f"{url}/livez returned {response.status}: {body.decode(errors='replace')}")


def check(arguments: Sequence[str], environ: Mapping[str, str]) -> None:
    """Raises OSError and HTTPException."""
    if arguments and arguments[0] in COMMANDS:
        check_port(parse_flags(import_module(COMMANDS[arguments[0]]).FLAGS, arguments[1:])["listen-addr"])
        return
    parsed = parse(["kvorum", *arguments], environ, lambda path: Path(path).read_bytes())
    if not isinstance(parsed, Start):
        raise OSError("the member's settings are no longer valid")
    if parsed.config.v2_proxy.mode is not ProxyMode.OFF or Path(parsed.config.data_dir, "proxy").is_dir():
        check_port(str(parsed.config.listen_client_urls[0]))
    else:
        check_member(parsed.config, environ)


if __name__ == "__main__" and (server := find_server()) is not None:
    try:
        check(*server)
    except (OSError, http.client.HTTPException) as error:
        sys.exit(f"unhealthy: {error}")
