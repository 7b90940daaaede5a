"""`kvorumctl secret`: creates and rotates a cluster secret, and issues certificates from it.

Only a tenant's certificate needs the cluster.
"""

import hashlib
import os
import shlex
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation, format_os_error
from kvorum.base.cli.flags import ParsedFlags
from kvorum.base.net import cluster_secret
from kvorum.base.net.certificates import is_valid_host
from kvorum.base.net.cluster_secret import BadSecret, ClusterSecret
from kvorum.base.net.urls import is_mistyped_ip
from kvorum.base.protocol.identities import CA_FILE, TENANT_CA_FILE, proxy_mark
from kvorum.base.protocol.keyspaces import NAME_RULE, is_valid_name
from kvorum.base.runtime.durable_files import durable_file, make_directories
from kvorum.base.times import parse_period_ns
from kvorum.ctl.settings import reject_keyspace

SECRET_MAX_BYTES: Final = 64 * 1024
COMMON_NAME_MAX_BYTES: Final = 64

_CA_NAMES: Final = (Path(CA_FILE).stem, Path(TENANT_CA_FILE).stem)

_STAGES: Final = {
    1: "Stage 1 of 3: the secret trusts the new CAs, and still signs with the old ones.",
    2: "Stage 2 of 3: the secret signs with the new CAs, and still trusts the old ones.",
    0: "Stage 3 of 3: the secret has only the new CAs.",
}


def create(invocation: Invocation) -> None:
    (file,) = invocation.require_arguments(1, "secret create needs one argument: FILE")
    reject_keyspace(invocation.flags, is_harmless=True)
    path = Path(file)
    with _clear_errors(path):
        text = ClusterSecret.create(time.time()).encode()
        try:
            with durable_file(path, replace=False) as output:
                output.write(text.encode())
        except FileExistsError:
            raise CommandFailed(f"{path} already exists, and a secret is never overwritten") from None
    print(f"Created {path}. Copy it to each member, for --cluster-secret, and give it to no client.")
    print(f"Next: kvorumctl secret issue {shlex.quote(file)} root --out root/")


def issue(invocation: Invocation) -> None:
    file, name = invocation.require_arguments(2, "secret issue needs two arguments: FILE NAME")
    flags, path = invocation.flags, Path(file)
    hosts = tuple(dict.fromkeys(flags["host"]))
    _check_request(name, hosts, flags["out"])
    _check_kind(flags, hosts)
    reject_keyspace(flags, "only --tenant confines a certificate to a keyspace")
    validity_s = _parse_validity_s(flags["validity"])
    # Members would authenticate all clients of a proxy as the user that its certificate names.
    common_name = "" if hosts or flags["no-common-name"] else name
    endpoints = flags["endpoints"] if "endpoints" in flags.changed else ()
    with _clear_errors(path):
        secret = _read_secret(path)
        signers, mark = secret.client_cas, proxy_mark(name) if flags["proxy"] else ""
        if flags["tenant"]:
            from kvorum.ctl.subcommands.tenants.certificates import find_tenant  # it loads the client

            tenant, endpoints = find_tenant(invocation)
            signers, mark = secret.tenant_cas, tenant.uri
        pair = cluster_secret.issue(signers, common_name, hosts, time.time(), validity_s, mark)
        directory = Path(flags["out"]).resolve()
        ca, certificate, key, env = (directory / each for each in (CA_FILE, f"{name}.pem", f"{name}.key", "env"))
        files = {ca: cluster_secret.ca_bundle(secret.client_cas), key: pair.key_pem, certificate: pair.certificate_pem}
        if flags["proxy"]:
            files[directory / TENANT_CA_FILE] = cluster_secret.ca_bundle(secret.tenant_cas)
        else:
            variables = {"CACERT": str(ca), "CERT": str(certificate), "KEY": str(key), "ENDPOINTS": ",".join(endpoints)}
            files[env] = "".join(
                f"export ETCDCTL_{each}={shlex.quote(text)}\n" for each, text in variables.items() if text
            )
        _check_directory(directory, files, path, key if flags["proxy"] or flags["tenant"] else None)
        make_directories(directory)
        previous = _keep_previous(certificate)
        for target, text in files.items():
            _replace(target, text, 0o600 if target == key else 0o644)
    print(f"Issued {certificate}, valid until {pair.certificate.not_valid_after_utc:%Y-%m-%d %H:%M} UTC.")
    if previous is not None:
        print(f"The previous certificate stays valid. To revoke it, use its copy {previous}.")
    if flags["proxy"]:
        print(f"Copy {directory} to the proxy, for its --credentials.")
        print("Its holder can act as any tenant, and as any user but root.")
    elif hosts:
        print(f"Give the proxy --cacert={ca} --cert={certificate} --key={key} for its connections to members,")
        print("and the same files as --trusted-ca-file, --cert-file and --key-file for its clients.")
    else:
        print(f"To use it in this shell: . {shlex.quote(str(env))}")
        if flags["tenant"] and not endpoints:
            print("No proxy reports to the cluster yet, so also set ETCDCTL_ENDPOINTS to the proxies.")


def _keep_previous(path: Path) -> Path | None:
    """Copies an unexpired certificate that is about to be replaced, because only its file can revoke it."""
    try:
        previous = x509.load_pem_x509_certificate(path.read_bytes())
    except (FileNotFoundError, ValueError, x509.InvalidVersion):
        return None
    if previous.not_valid_after_utc.timestamp() < time.time():
        return None
    copy = path.with_name(f"{path.name}.{previous.serial_number:X}")
    _replace(copy, previous.public_bytes(Encoding.PEM).decode(), 0o644)
    return copy


def _check_kind(flags: ParsedFlags, hosts: tuple[str, ...]) -> None:
    if "tenant" in flags.changed and not is_valid_name(flags["tenant"]):  # empty, it would issue a user's certificate
        raise CommandFailed(f"--tenant: {NAME_RULE}", EXIT_BAD_ARGUMENTS)
    if flags["tenant"] and (hosts or flags["proxy"]):
        raise CommandFailed("--tenant cannot be used with --proxy or --host", EXIT_BAD_ARGUMENTS)
    if flags["proxy"] and not hosts:
        raise CommandFailed("--proxy needs --host, with the address at which clients reach it", EXIT_BAD_ARGUMENTS)


def _check_directory(directory: Path, files: Iterable[Path], secret_file: Path, only_key: Path | None) -> None:
    """A directory with `only_key` is handed over as a whole, so it must hold no other key, and not the secret."""
    if any(target.exists() and target.samefile(secret_file) for target in files):
        raise CommandFailed(f"the certificate's files would overwrite {secret_file}: choose another --out")
    if (directory / "ca.key").exists():
        raise CommandFailed(f"{directory} holds another CA, which would be overwritten: choose another --out")
    if only_key is not None:
        others = [file for file in sorted(directory.glob("*.key")) if file != only_key]
        if others or secret_file.resolve().parent == directory:
            held = others[0].name if others else "the cluster secret"
            raise CommandFailed(
                f"{directory} holds {held}, which must not be handed over with it: choose another --out"
            )


def rotate(invocation: Invocation) -> None:
    (file,) = invocation.require_arguments(1, "secret rotate needs one argument: FILE")
    reject_keyspace(invocation.flags, is_harmless=True)
    path = Path(file)
    with _clear_errors(path):
        secret = _read_secret(path).rotated(time.time())
        if not path.is_file():
            raise BadSecret("it is not a regular file")
        text = secret.encode()
        _replace(path, text, 0o600)
    print(_STAGES[secret.rotation_stage])
    print(f"1. Copy {path} to every member. Within seconds, each logs")
    print(f'   "issued certificates from the cluster secret" with {hashlib.sha256(text.encode()).hexdigest()}.')
    print("2. Run `kvorumctl secret issue` again for every client, tenant and proxy, and give them the new files.")
    if secret.rotation_stage:
        print(f"3. Only when all of them use these files, run `kvorumctl secret rotate {shlex.quote(file)}` again.")
    else:
        print("3. If the old secret has leaked, restart members and proxies one by one, to close its connections.")


def _check_request(name: str, hosts: tuple[str, ...], out: str) -> None:
    if not out:
        raise CommandFailed("secret issue needs --out DIR", EXIT_BAD_ARGUMENTS)
    is_file_name = (
        name.isprintable() and name == Path(name).name and not name.startswith(".") and name.lower() not in _CA_NAMES
    )
    if not (is_file_name and 0 < len(name.encode()) <= COMMON_NAME_MAX_BYTES):
        raise CommandFailed(
            f"NAME must be a file name of at most {COMMON_NAME_MAX_BYTES} bytes, "
            f'other than "ca" and "tenant-ca": {name!r}',
            EXIT_BAD_ARGUMENTS,
        )
    for host in hosts:
        if not is_valid_host(host) or is_mistyped_ip(host):
            raise CommandFailed(f"--host {host!r} is not a host name or IP address without a port", EXIT_BAD_ARGUMENTS)


def _parse_validity_s(text: str) -> float:
    try:
        validity_s = parse_period_ns(text) / 1e9
    except ValueError:
        validity_s = 0
    if validity_s < 1:
        raise CommandFailed(f"--validity {text!r} is not a period such as 12h or 30d", EXIT_BAD_ARGUMENTS)
    return validity_s


@contextmanager
def _clear_errors(secret_file: Path) -> Iterator[None]:
    try:
        yield
    except BadSecret as error:
        raise CommandFailed(f"cannot use the cluster secret {secret_file}: {error}") from None
    except OSError as error:
        raise CommandFailed(format_os_error(error)) from None


def _read_secret(path: Path) -> ClusterSecret:
    with path.open("rb") as file:
        return ClusterSecret.parse(file.read(SECRET_MAX_BYTES))


def _replace(path: Path, text: str, mode: int) -> None:
    """Writes a file atomically. A replaced file keeps its owner and mode, so that its service can still read it."""
    with durable_file(path, mode, follow_links=True, keep_permissions=True) as file:
        file.write(os.fsencode(text))
