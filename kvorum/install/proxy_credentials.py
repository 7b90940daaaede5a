"""Decides whether a proxy may use new credentials or new members. It asks the members, if one can be reached."""

import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from http.client import HTTPException
from typing import Final

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.net.http import Connection
from kvorum.base.net.urls import split_host_port
from kvorum.base.protocol.identities import CA_FILE
from kvorum.base.upstream.endpoints import Endpoint
from kvorum.base.wire.tls import HTTP1_ALPN
from kvorum.base.wire.tls.pem import certificates_in, normalize
from kvorum.install.changes import Changes
from kvorum.install.interfaces import Handshakes, Values
from kvorum.install.layout import PROXY
from kvorum.proxy.settings.config import ProxyConfig
from kvorum.proxy.settings.tls import upstream_context

TIMEOUT_S: Final = 5.0
_MEMBER_FLAGS: Final = ("join", "endpoints")


def check(changes: Changes, old: Values, values: Values, variables: Values) -> None:
    """Raises CommandFailed if the change from the `old` settings could lock out a proxy with --credentials."""
    installed = old.get("credentials", f"{PROXY.files_dir}/credentials")
    installed_files = _contents(changes, installed)
    if installed_files and installed_files != _contents(changes, values["credentials"]):
        _check_replacement(changes, installed, values, variables)
    elif not installed_files or any(values.get(name) != old.get(name) for name in _MEMBER_FLAGS):
        _check_members(changes, values, variables)


def _check_members(changes: Changes, values: Values, variables: Values) -> None:
    """Members that do not respond are no obstacle, because they may be installed after the proxy."""
    handshakes = changes.machine.try_credentials(values, variables)
    if handshakes.rejections and not handshakes.is_accepted:
        text = f"no member accepts {values['credentials']}: {'; '.join(handshakes.rejections)}"
        raise CommandFailed(text, hint="Give the members' client ports, and credentials from their secret.")


def _check_replacement(changes: Changes, installed: str, values: Values, variables: Values) -> None:
    source = values["credentials"]
    keep = f"Omit --credentials to keep {installed}."
    handshakes = changes.machine.try_credentials(values, variables)
    if handshakes.is_accepted:
        return
    if handshakes.rejections:
        text = f"no member accepts {source}: {'; '.join(handshakes.rejections)}"
        raise CommandFailed(text, hint=f"Renew them from the members' current secret. {keep}")
    if _are_unrelated(changes.read(f"{installed}/{CA_FILE}") or b"", changes.read(f"{source}/{CA_FILE}") or b""):
        text = f"{source} shares no CA with the installed credentials, and no member responds to confirm it"
        raise CommandFailed(text, hint=f"{keep} To replace them anyway, move them away first.")


def _contents(changes: Changes, directory: str) -> set[bytes | None]:
    """The installed copies have other names than the issued files."""
    names = (name for name in changes.machine.entries(directory) if name.endswith((".pem", ".key")))
    return {changes.read(f"{directory}/{name}") for name in names}


def _are_unrelated(old_bundle: bytes, new_bundle: bytes) -> bool:
    with suppress(ValueError):  # The new file has been validated, so the old one is missing or damaged.
        return set(certificates_in(normalize(old_bundle))).isdisjoint(certificates_in(normalize(new_bundle)))
    return False


def try_members(config: ProxyConfig) -> Handshakes:
    """Connects to all of the proxy's members at once, with its files. Raises UnusableFile."""
    context = upstream_context(config.upstream_tls, HTTP1_ALPN)
    with ThreadPoolExecutor() as threads:
        results = list(threads.map(partial(_try_member, context), config.endpoints))
    return Handshakes(any(one.is_accepted for one in results), [text for one in results for text in one.rejections])


def _try_member(context: ssl.SSLContext, endpoint: Endpoint) -> Handshakes:
    """Tests whether a member accepts the credentials.

    That needs a response, because in TLS 1.3 the handshake ends before the server has verified the client.
    """
    host, port = split_host_port(endpoint.address) or ("", "")
    if not port.isdecimal():  # a Unix socket
        return Handshakes()
    connection = Connection((host, int(port)), TIMEOUT_S, context)
    try:
        with connection.deadline(TIMEOUT_S):
            connection.send_request("/version")
    except ssl.SSLEOFError:  # It is stopping.
        return Handshakes()
    except ssl.SSLError as error:
        return Handshakes(rejections=[f"{endpoint.address}: {error.strerror or error}"])
    except OSError, HTTPException:
        return Handshakes()
    finally:
        connection.close()
    return Handshakes(is_accepted=True)
