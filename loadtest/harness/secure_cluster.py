"""A cluster as it is deployed: three members, mTLS and authentication, with proxies in front of it."""

import contextlib
import datetime
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509 import load_pem_x509_certificate

from kvorum import TLS, Client
from kvorum.base.net import cluster_secret
from kvorum.base.net.certificates import KeyPair
from kvorum.base.protocol.identities import CA_FILE, proxy_mark
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind, Server, etcd_tool
from loadtest.harness.network import Host
from loadtest.harness.proxies import running_proxy
from loadtest.harness.slow_sync import slow_syncs
from ops.certificates import CA_NAME, CertificateSpec, Validity, ensure_certificates

PASSWORD = "secret"


class SecureCluster(Cluster):
    """The client certificate has no common name, so every client needs a token."""

    def __init__(
        self,
        directory: Path,
        flags: Mapping[str, str],
        *,
        kind: Kind = Kind.KVORUM,
        size: int = 3,
        hosts: Sequence[Host] = (),
    ) -> None:
        super().__init__(kind, directory, size, flags, hosts=hosts)
        self.directory = directory
        specs = [
            CertificateSpec("server", ("127.0.0.1", *(host.ip for host in hosts))),
            CertificateSpec("client", (), has_common_name=False),
        ]
        ensure_certificates(directory, specs, Validity(datetime.datetime.now(datetime.UTC), 2, 1))
        ca = f"{directory}/{CA_NAME}.pem"
        self.tls = TLS(ca, f"{directory}/client.pem", f"{directory}/client.key")
        self.client_flags = {"cacert": ca, "cert": str(self.tls.certificate), "key": str(self.tls.key)}
        self.server_flags = {
            "trusted-ca-file": ca,
            "cert-file": f"{directory}/server.pem",
            "key-file": f"{directory}/server.key",
        }
        mutual = self.server_flags | {"client-cert-auth": "true"}
        for member in self.members:
            member.flags = {name: value.replace("http://", "https://") for name, value in member.flags.items()}
            member.flags |= mutual | {f"peer-{name}": value for name, value in mutual.items()}
            member.flags |= {
                "listen-client-urls": f"https://{member.address}",
                "advertise-client-urls": f"https://{member.address}",
                "listen-peer-urls": f"https://{member.peer_address}",
            }

    @cached_property
    def _ca(self) -> KeyPair:
        key = load_pem_private_key((self.directory / f"{CA_NAME}.key").read_bytes(), None)
        assert isinstance(key, EllipticCurvePrivateKey)
        return KeyPair(load_pem_x509_certificate((self.directory / f"{CA_NAME}.pem").read_bytes()), key)

    def issue(self, stem: Path, common_name: str, hosts: Sequence[str] = (), mark: str = "") -> None:
        """Writes STEM.pem and STEM.key."""
        pair = cluster_secret.issue([self._ca], common_name, hosts, time.time(), 86400, mark)
        stem.with_suffix(".pem").write_text(pair.certificate_pem)
        stem.with_suffix(".key").write_text(pair.key_pem)

    def proxy_credentials(self, name: str, hosts: Sequence[str] = ("127.0.0.1",)) -> dict[str, str]:
        """The TLS flags of a proxy with a new credential."""
        directory = self.directory / f"{name}-credentials"
        directory.mkdir()
        shutil.copy(self.directory / f"{CA_NAME}.pem", directory / CA_FILE)
        self.issue(directory / name, "", hosts, proxy_mark(name))
        return {"credentials": str(directory)}

    def enable_auth(self, prefixes: Mapping[str, str], **options: Any) -> None:
        """Adds root, and users that may each read and write one prefix. `options` are those of `Client`."""
        # With several endpoints, a client would give up a write at a member that stalls for two seconds.
        with Client(self.addresses[0], tls=self.tls, timeout=30, **options) as client:
            for user in ("root", *prefixes):
                client.add_role(user)
                client.add_user(user, PASSWORD)
                client.grant_role(user, user)
            for user, prefix in prefixes.items():
                client.allow(user, "readwrite", prefix=prefix)
            client.enable_auth()

    def client(self, addresses: Sequence[str], user: str = "root", **options: Any) -> Client:
        return Client(addresses, tls=self.tls, user=user, password=PASSWORD, timeout=30, **options)

    def etcdctl(self, addresses: Sequence[str], *arguments: str) -> list[str]:
        endpoints = ",".join(f"https://{address}" for address in addresses)
        flags = self.client_flags | {"endpoints": endpoints, "user": f"root:{PASSWORD}", "dial-timeout": "20s"}
        return [str(etcd_tool("etcdctl")), *(f"--{name}={value}" for name, value in flags.items()), *arguments]

    def proxy(self, flags: Mapping[str, str] | None = None) -> contextlib.AbstractContextManager[Server]:
        """A proxy for all members, with mTLS on both sides."""
        tls_flags = {} if flags and "credentials" in flags else self.client_flags | self.server_flags
        return running_proxy(self.kind, self.addresses, {**tls_flags, **(flags or {})})


@contextlib.contextmanager
def running_secure_cluster(
    flags: Mapping[str, str], users: Sequence[str] = (), *, kind: Kind = Kind.KVORUM
) -> Iterator[SecureCluster]:
    """A cluster that serves. Besides root it has `users`, each with access to the prefix `USER/`."""
    with (
        tempfile.TemporaryDirectory(prefix="kvorum-secure-") as directory,
        contextlib.closing(SecureCluster(Path(directory), flags, kind=kind)) as cluster,
    ):
        cluster.start()
        cluster.enable_auth({user: f"{user}/" for user in users})
        yield cluster


@contextlib.contextmanager
def disposable_cluster(
    kind: Kind, flags: Mapping[str, str], *, size: int = 3, sync_delay_s: float = 0.0
) -> Iterator[SecureCluster]:
    """A cluster with authentication disabled. It is killed on exit, which saves flushing data that is then deleted."""
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix=f"{kind.value}-secure-"))
        cluster = stack.enter_context(contextlib.closing(SecureCluster(Path(directory), flags, kind=kind, size=size)))
        try:
            if sync_delay_s:
                stack.enter_context(slow_syncs(sync_delay_s)).submit(cluster.start).result()
            else:
                cluster.start()
            yield cluster
        finally:
            for member in cluster.running:
                member.kill()
