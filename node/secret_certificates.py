"""Issues and renews a member's certificates from --cluster-secret or --peer-secret. Its processes reload them.

A stamp file records when the files were issued, and a digest of them, the secret and the hosts. So the supervisor
can tell whether they are due without parsing them, and only a short-lived subprocess loads the X.509 library.
"""

import hashlib
import json
import os
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from kvorum.base.net.urls import Url
from kvorum.base.runtime.durable_files import sync_entry
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.runtime.pinned_code import bootstrap_code, pinned_fds
from kvorum.base.telemetry.log_interface import Log
from kvorum.base.wire.tls import UnusableFile
from kvorum.base.wire.tls.pem import certificates_in
from kvorum.node.config import Config
from kvorum.node.datadir import DataDirError, write_durably

VALIDITY_S: Final = 7 * 86400
RENEW_AFTER_S: Final = VALIDITY_S / 3
CLOCK_SETBACK_S: Final = 3600
"""A clock that is set back by more than this may have been so far ahead that others reject the certificates."""
RETRY_S: Final = 60.0
ISSUE_TIMEOUT_S: Final = 30.0
SECRET_MAX_BYTES: Final = 64 * 1024

FILES: Final = ("client-ca.pem", "peer-ca.pem", "client.pem", "peer.pem")
PEER_FILES: Final = ("peer-ca.pem", "peer.pem")
STAMP_FILE: Final = "issued"
_PREVIOUS_CAS: Final = "The CAs of --peer-trusted-ca-file:\n"

Issuer = Callable[[bytes, Sequence[str], float, float, str], dict[str, str]]
"""As `kvorum.base.net.cluster_secret.member_files`, but raises UnusableFile for a bad secret, or StartFailed."""


def issue_in_subprocess(
    secret: bytes, hosts: Sequence[str], now_s: float, validity_s: float, peer_name: str = ""
) -> dict[str, str]:
    program = bootstrap_code() + "import runpy; runpy.run_module('kvorum.base.net.cluster_secret', run_name='__main__')"
    # The archive's Python must ignore the host's variables here too.
    options = ["-I" if sys.flags.isolated else "-P", *(["-B"] if sys.dont_write_bytecode else [])]
    command = [sys.executable, *options, "-c", program, json.dumps([hosts, now_s, validity_s, peer_name])]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    try:
        process = subprocess.run(
            command, input=secret, capture_output=True, timeout=ISSUE_TIMEOUT_S, env=environment, pass_fds=pinned_fds()
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise StartFailed(f"cannot issue certificates: {error}") from None
    if process.returncode != 0:
        last_line = process.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise StartFailed(f"cannot issue certificates: {last_line or f'exit status {process.returncode}'}")
    files_or_error: dict[str, str] | str = json.loads(process.stdout)
    if isinstance(files_or_error, str):
        raise UnusableFile(files_or_error)
    return files_or_error


class SecretCertificates:
    """The TLS files of a member with a cluster secret. `now` is the wall clock."""

    def __init__(
        self, config: Config, log: Log, now: Callable[[], float] = time.time, issue: Issuer = issue_in_subprocess
    ) -> None:
        assert config.join is not None and config.join.issuing_file
        self._config = config
        self._secret_file = Path(config.join.issuing_file)
        self._names = PEER_FILES if config.join.peer_secret else FILES
        self._directory = Path(config.peer_tls.trusted_ca_file).parent
        self._hosts = hosts_of(config)
        self._log = log
        self._now = now
        self._issue = issue
        self._failed_secret: bytes | None = None
        self._failed_at_s = 0.0
        self._failure = ""  # the last logged error

    def prepare(self) -> None:
        """Issues the files before the member starts, if they are due. Raises UnusableFile, StartFailed and
        DataDirError."""
        secret = self._read_secret()
        if not self._is_due(secret):
            return
        try:
            self._replace_files(secret)
        except DataDirError as error:
            # A member must start on a full disk. `renew` tries again while it runs.
            if not all(map(self._read, self._names)) or self._trusts_other_cas():
                raise
            self._log_failure(error)

    def renew(self) -> None:
        """Issues the files if they are due. A failure is logged, and retried later or when the secret changes."""
        secret = None
        try:
            secret = self._read_secret()
            if secret == self._failed_secret and abs(self._now() - self._failed_at_s) < RETRY_S:
                return
            if self._is_due(secret):
                self._replace_files(secret)
            self._failed_secret, self._failure = None, ""
        except (OSError, StartFailed, DataDirError) as error:
            self._failed_secret, self._failed_at_s = secret, self._now()
            self._log_failure(error)

    def _read_secret(self) -> bytes:
        try:
            # Opening a pipe would block, and it could not be read a second time.
            if self._secret_file.exists() and not self._secret_file.is_file():
                raise OSError("it is not a regular file")
            with self._secret_file.open("rb") as file:
                return file.read(SECRET_MAX_BYTES)
        except OSError as error:
            raise self._unusable((error.strerror or str(error)).lower()) from error

    def _is_due(self, secret: bytes) -> bool:
        issued_s, _, digest = self._read(STAMP_FILE).partition(b" ")
        if digest != self._digest(secret, issued_s) or self._trusts_other_cas():
            return True
        return not -CLOCK_SETBACK_S <= self._now() - int(issued_s) < RENEW_AFTER_S

    def _trusts_other_cas(self) -> bool:
        """Whether --peer-trusted-ca-file has changed since the bundle was issued. Raises UnusableFile."""
        _, heading, cas = self._read("peer-ca.pem").decode("latin-1").partition(_PREVIOUS_CAS)
        return heading + cas != read_previous_cas(self._config)

    def _replace_files(self, secret: bytes) -> None:
        now_s = int(self._now())
        previous_cas = read_previous_cas(self._config)
        try:
            files = self._issue(secret, self._hosts, now_s, VALIDITY_S, peer_common_name(self._config))
        except UnusableFile as error:
            raise self._unusable(str(error)) from None
        old_cas, new_cas = (
            _split_bundle(self._read("peer-ca.pem").decode("latin-1").partition(_PREVIOUS_CAS)[0]),
            _split_bundle(files["peer-ca.pem"]),
        )
        try:
            for directory in (self._directory.parent, self._directory):  # but never a data directory that has vanished
                directory.mkdir(0o700, exist_ok=True)
                sync_entry(directory)
        except OSError as error:
            raise DataDirError(f"cannot write to data directory: {error}") from None
        files = files | {"peer-ca.pem": files["peer-ca.pem"] + previous_cas}
        for name in self._names:
            write_durably(self._directory / name, files[name].encode())
        issued_s = b"%d" % now_s
        write_durably(self._directory / STAMP_FILE, issued_s + b" " + self._digest(secret, issued_s))
        self._log.info(
            "issued certificates from the cluster secret",
            secret_sha256=hashlib.sha256(secret).hexdigest(),
            hosts=self._hosts,
        )
        if old_cas and not (new_cas[0] in old_cas and old_cas[0] in new_cas):
            self._log.warn(
                "the cluster secret is not the next stage of the previous one; members that still have that one "
                "cannot connect to this member",
                path=str(self._secret_file),
            )

    def _digest(self, secret: bytes, issued_s: bytes) -> bytes:
        subject = " ".join(filter(None, (*self._hosts, peer_common_name(self._config))))
        parts = [secret, issued_s, subject.encode(errors="replace"), *map(self._read, self._names)]
        return hashlib.sha256(b"\0".join(parts)).hexdigest().encode()

    def _read(self, name: str) -> bytes:
        """An unreadable file counts as empty, so it is issued again."""
        try:
            return (self._directory / name).read_bytes()
        except OSError:
            return b""

    def _unusable(self, reason: str) -> UnusableFile:
        return UnusableFile(f"cannot use the cluster secret {self._secret_file}: {reason}")

    def _log_failure(self, error: Exception) -> None:
        if str(error) != self._failure:
            self._log.warn("cannot renew the member's certificates; the old ones stay in use", error=str(error))
        self._failure = str(error)


def read_previous_cas(config: Config) -> str:
    """The end of the peers' CA bundle, with the CAs that they trust beside --peer-secret. Raises UnusableFile."""
    secret = config.join.peer_secret if config.join else None
    if secret is None or not secret.previous_ca_file:
        return ""
    try:
        certificates = certificates_in(Path(secret.previous_ca_file).read_bytes())
    except (OSError, ValueError) as error:
        raise UnusableFile(f"cannot use --peer-trusted-ca-file {secret.previous_ca_file}: {error}") from None
    return _PREVIOUS_CAS + "".join(map(ssl.DER_cert_to_PEM_cert, certificates))


def peer_common_name(config: Config) -> str:
    """With --peer-secret, a name that passes --peer-cert-allowed-cn, which protects the port beside a previous CA."""
    has_peer_secret = config.join is not None and config.join.peer_secret is not None
    return min(config.peer_tls.allowed_cns, default="") if has_peer_secret else ""


def hosts_of(config: Config) -> list[str]:
    """The names and addresses at which clients and peers may reach this member."""
    assert config.join is not None
    more_hosts = list(config.join.certificate_hosts)
    if config.join.peer_secret:
        more_hosts += config.peer_tls.allowed_hostnames
    urls: tuple[Url, ...] = (
        *config.advertise_client_urls,
        *config.initial_advertise_peer_urls,
        *config.listen_client_urls,
        *config.listen_client_http_urls,
        *config.listen_peer_urls,
        *config.listen_metrics_urls,
    )
    hosts = [*(url.address[0] for url in urls if not url.is_unix), *more_hosts, "localhost", "127.0.0.1", "::1"]
    return sorted({host.removesuffix(".") for host in hosts} - {"", "0.0.0.0", "::"})


def _split_bundle(bundle: str) -> list[str]:
    return bundle.split("-----BEGIN CERTIFICATE-----")[1:]
