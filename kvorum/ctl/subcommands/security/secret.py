"""`kvorumctl secret`: creates and rotates a cluster secret, and issues certificates from it.

Only a tenant's certificate and the checks of a rotation need the cluster.
"""

from __future__ import annotations

import hashlib
import json
import os
import random
import shlex
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Final, NamedTuple, Self

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation, format_os_error
from kvorum.base.cli.flags import ParsedFlags
from kvorum.base.net import cluster_secret
from kvorum.base.net.certificates import KeyPair, is_valid_host
from kvorum.base.net.cluster_secret import BadSecret, ClusterSecret
from kvorum.base.net.urls import is_mistyped_ip
from kvorum.base.protocol.identities import CA_FILE, TENANT_CA_FILE, proxy_mark
from kvorum.base.protocol.keyspaces import NAME_RULE, is_valid_name
from kvorum.base.runtime.durable_files import durable_file, make_directories
from kvorum.base.times import parse_period_ns
from kvorum.ctl.settings import reject_keyspace
from kvorum.ctl.slips import name_warnings, value_warnings

SECRET_MAX_BYTES: Final = 64 * 1024
COMMON_NAME_MAX_BYTES: Final = 64
NAMES_MAX_BYTES: Final = 16 << 20

_CA_NAMES: Final = (Path(CA_FILE).stem, Path(TENANT_CA_FILE).stem)

_STAGES: Final = {
    1: "Stage 1 of 3: the secret trusts the new CAs, and still signs with the old ones.",
    2: "Stage 2 of 3: the secret signs with the new CAs, and still trusts the old ones.",
    0: "Stage 3 of 3: the secret has only the new CAs.",
}
_UNSEEN: Final = (
    "Warning: the check cannot see offline clients and proxies, a standby cluster, or the CAs that a client trusts. "
    "Those that lack the previous stage's files will be locked out: give them the files before you copy the secret."
)


def create(invocation: Invocation) -> None:
    (file,) = invocation.require_arguments(1, "secret create needs one argument: FILE")
    reject_keyspace(invocation.flags, is_harmless=True)
    path = Path(file)
    with clear_errors(path):
        text = ClusterSecret.create(time.time()).encode()
        try:
            with durable_file(path, replace=False) as output:
                output.write(text.encode())
        except FileExistsError:
            raise CommandFailed(f"{path} already exists, and a secret is never overwritten") from None
    print(f"Created {path}. Copy it to each member, and give it to no client.")
    print(f"Next: kvorum install member --address ADDRESS --join ADDRESSES --cluster-secret {shlex.quote(file)}")
    print(f"Without the installer: kvorumctl secret issue {shlex.quote(file)} root --out root/")
    print(f"If clients keep your own CA, use this instead: kvorum install member --peer-secret {shlex.quote(file)}")


def issue(invocation: Invocation) -> None:
    flags = invocation.flags
    is_list = "names-file" in flags.changed or len(flags.arguments) > 2
    path, names, hosts = _read_issue_arguments(invocation, is_list=is_list)
    validity_s, spread_s = _validity_and_spread_s(flags)
    _print_warnings(flags, names)
    endpoints = flags["endpoints"] if "endpoints" in flags.changed else ()
    out = Path(flags["out"]).resolve()
    targets = {name: IssuedFiles.at(out / name if is_list else out, name) for name in names}
    with clear_errors(path):
        secret = read_secret(path)
        signers = secret.client_cas
        mark = proxy_mark(names[0]) if flags["proxy"] else ""
        if flags["tenant"]:
            from kvorum.ctl.admin.proxies import find_tenant  # it loads the client

            tenant, endpoints = find_tenant(invocation)
            signers = secret.tenant_cas
            mark = tenant.uri
        for files in targets.values():  # A mistake must not leave half of a list issued.
            _check_directory(files.ca.parent, files, path, files.key if mark else None)
        # No certificate outlasts its CA, whose last day must not become that of all.
        longest_s = min(validity_s, signers[0].expiry_s - time.time())
        expiries = []
        copies = []
        for index, (name, files) in enumerate(targets.items()):
            share = 1 - spread_s / validity_s * (index + random.random()) / len(names)
            # Members would authenticate all clients of a proxy as the user that its certificate names.
            common_name = "" if hosts or flags["no-common-name"] else name
            pair = cluster_secret.issue(signers, common_name, hosts, time.time(), longest_s * share, mark)
            make_directories(files.ca.parent)
            if (previous := keep_previous(files.certificate)) is not None:
                copies.append(previous)
            write_tls_files(files, pair, secret, is_proxy=flags["proxy"])
            if not flags["proxy"]:
                _write_env(files, endpoints)
            expiries.append(f"{pair.certificate.not_valid_after_utc:%Y-%m-%d %H:%M}")
    until = " to ".join(dict.fromkeys((min(expiries), max(expiries))))
    if is_list:
        _report_list(len(names), out, until, copies)
    else:
        _report_certificate(files, flags, until, copies)
    if not endpoints:
        _print_endpoint_advice(flags)


def _read_issue_arguments(invocation: Invocation, *, is_list: bool) -> tuple[Path, list[str], tuple[str, ...]]:
    """Validates the request, and returns the secret's file, the names and the hosts."""
    flags = invocation.flags
    if not (is_list and flags.arguments):
        invocation.require_arguments(2, "secret issue needs two arguments: FILE NAME, or FILE and --names-file")
    path = Path(flags.arguments[0])
    names = _names(flags)
    hosts = tuple(dict.fromkeys(flags["host"]))
    for name in names:
        _check_request(name, hosts, flags["out"])
    _check_kind(flags, hosts)
    if is_list and hosts:
        raise CommandFailed("--host is for one proxy, so it takes one NAME", EXIT_BAD_ARGUMENTS)
    reject_keyspace(flags, "only --tenant confines a certificate to a keyspace")
    return path, names, hosts


def _validity_and_spread_s(flags: ParsedFlags) -> tuple[float, float]:
    validity_s = parse_period_s(flags, "validity")
    spread_s = parse_period_s(flags, "spread") if "spread" in flags.changed else 0
    if spread_s >= validity_s:
        raise CommandFailed("--spread must be shorter than --validity", EXIT_BAD_ARGUMENTS)
    return validity_s, spread_s


def _print_warnings(flags: ParsedFlags, names: Sequence[str]) -> None:
    """Warns of likely typing mistakes in the flags and names."""
    arguments = dict.fromkeys(flags.arguments[1:])
    lines = [name for name in names if name not in arguments]
    for warning in (*value_warnings(flags), *name_warnings(arguments), *name_warnings(lines, are_lines=True)):
        print(warning, file=sys.stderr)


def _report_list(count: int, out: Path, until: str, copies: Sequence[Path]) -> None:
    print(f"Issued {count} certificates, each in {out / 'NAME'}, valid until {until} UTC.")
    if copies:
        print(f"{len(copies)} previous certificates are not revoked. Their copies are named NAME.pem.SERIAL.")


def _report_certificate(files: IssuedFiles, flags: ParsedFlags, until: str, copies: Sequence[Path]) -> None:
    print(f"Issued {files.certificate}, valid until {until} UTC.")
    if copies:
        print(f"The previous certificate is not revoked. To revoke it, use its copy {copies[0]}.")
    _print_usage(files, flags)


def _print_endpoint_advice(flags: ParsedFlags) -> None:
    """Explains how a client gets the endpoints that its file `env` lacks. A proxy needs none."""
    if flags["tenant"]:
        print("No proxy reports to the cluster yet, so also set ETCDCTL_ENDPOINTS to the proxies.")
    elif not (flags["host"] or flags["no-common-name"]):
        print("The file env names no endpoints: set ETCDCTL_ENDPOINTS too, or issue with --endpoints.")


class IssuedFiles(NamedTuple):
    """The files of one certificate. A proxy's credential has `tenant_ca` instead of `env`."""

    ca: Path
    certificate: Path
    key: Path
    env: Path
    tenant_ca: Path

    @classmethod
    def at(cls, directory: Path, name: str) -> Self:
        return cls(*(directory / each for each in (CA_FILE, f"{name}.pem", f"{name}.key", "env", TENANT_CA_FILE)))


def _names(flags: ParsedFlags) -> list[str]:
    names = list(flags.arguments[1:])
    file = flags["names-file"]
    if "names-file" in flags.changed:
        try:
            with nullcontext(sys.stdin.buffer) if file == "-" else Path(file).open("rb") as source:
                data = source.read(NAMES_MAX_BYTES + 1)
            text = data.decode(json.detect_encoding(data))
        except (OSError, UnicodeDecodeError) as error:
            problem = format_os_error(error) if isinstance(error, OSError) else "it is not UTF-8 or UTF-16 text"
            raise CommandFailed(f"--names-file: {problem}", EXIT_BAD_ARGUMENTS) from None
        names += [line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")]
        if not names or len(data) > NAMES_MAX_BYTES:
            raise CommandFailed("--names-file must have a name per line, and at most 16 MiB", EXIT_BAD_ARGUMENTS)
    unique: dict[str, str] = {}
    for name in names:
        if (other := unique.setdefault(name.casefold(), name)) != name:
            text = f"{other!r} and {name!r} would share a directory on some systems: issue them separately"
            raise CommandFailed(text, EXIT_BAD_ARGUMENTS)
    return list(unique.values())


def write_tls_files(files: IssuedFiles, pair: KeyPair, secret: ClusterSecret, *, is_proxy: bool) -> None:
    _replace(files.ca, cluster_secret.ca_bundle(secret.client_cas), 0o644)
    _replace(files.key, pair.key_pem, 0o600)
    _replace(files.certificate, pair.certificate_pem, 0o644)
    if is_proxy:
        _replace(files.tenant_ca, cluster_secret.ca_bundle(secret.tenant_cas), 0o644)


def _write_env(files: IssuedFiles, endpoints: Sequence[str]) -> None:
    variables = {"CACERT": files.ca, "CERT": files.certificate, "KEY": files.key, "ENDPOINTS": ",".join(endpoints)}
    lines = (f"export ETCDCTL_{each}={shlex.quote(str(value))}\n" for each, value in variables.items() if value)
    _replace(files.env, "".join(lines), 0o644)


def _print_usage(files: IssuedFiles, flags: ParsedFlags) -> None:
    ca, certificate, key, env, _ = files
    if flags["proxy"]:
        print(f"Copy {ca.parent} to the proxy, for its --credentials.")
        print("Its holder can act as any tenant, and as any user but root.")
    elif flags["host"]:
        print(f"Give the proxy --cacert={ca} --cert={certificate} --key={key} for its connections to members,")
        print("and the same files as --trusted-ca-file, --cert-file and --key-file for its clients.")
    else:
        print(f"To use it in this shell: . {shlex.quote(str(env))}")


def keep_previous(path: Path) -> Path | None:
    """Copies a certificate that is about to be replaced, so that it can be revoked. Connections outlast its expiry."""
    try:
        previous = x509.load_pem_x509_certificate(path.read_bytes())
    except FileNotFoundError, ValueError, x509.InvalidVersion:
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
        if others or secret_file.resolve().parent == directory.resolve():
            held = others[0].name if others else "the cluster secret"
            raise CommandFailed(
                f"{directory} holds {held}, which must not be handed over with it: choose another --out"
            )


def rotate(invocation: Invocation) -> None:
    (file,) = invocation.require_arguments(1, "secret rotate needs one argument: FILE")
    reject_keyspace(invocation.flags, is_harmless=True)
    path = Path(file)
    with clear_errors(path):
        current = read_secret(path)
        if not path.is_file():
            raise BadSecret("it is not a regular file")
    if not invocation.flags["force"]:
        from kvorum.ctl.subcommands.security.rotation_check import check_finished  # it loads the client

        check_finished(invocation, current.ca_ids)
        if current.rotation_stage:
            print(_UNSEEN, file=sys.stderr)
    with clear_errors(path):
        secret = current.rotated(time.time())
        text = secret.encode()
        _replace(path, text, 0o600)
    print(_STAGES[secret.rotation_stage])
    print(f"1. Copy {path} to every member, as with `kvorum install member --cluster-secret FILE`. Each then logs")
    print(f'   "issued certificates from the cluster secret" with {hashlib.sha256(text.encode()).hexdigest()}.')
    print(f"2. Run `kvorumctl secret renew {shlex.quote(file)} DIR`, and give every client and proxy its new files.")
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


def parse_period_s(flags: ParsedFlags, flag: str) -> float:
    try:
        period_s = parse_period_ns(flags[flag]) / 1e9
    except ValueError:
        period_s = 0
    if period_s < 1:
        raise CommandFailed(f"--{flag} {flags[flag]!r} is not a period such as 12h or 30d", EXIT_BAD_ARGUMENTS)
    return period_s


@contextmanager
def clear_errors(secret_file: Path) -> Iterator[None]:
    try:
        yield
    except BadSecret as error:
        raise CommandFailed(f"cannot use the cluster secret {secret_file}: {error}") from None
    except OSError as error:
        raise CommandFailed(format_os_error(error)) from None


def read_secret(path: Path) -> ClusterSecret:
    with path.open("rb") as file:
        return ClusterSecret.parse(file.read(SECRET_MAX_BYTES))


def _replace(path: Path, text: str, mode: int) -> None:
    """Writes a file atomically. A replaced file keeps its owner and mode, so that its service can still read it."""
    with durable_file(path, mode, follow_links=True, keep_permissions=True) as file:
        file.write(os.fsencode(text))
