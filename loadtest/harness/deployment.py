"""Several clusters with mTLS and authentication, and proxies that serve their keyspaces to tenants."""

import contextlib
import datetime
import json
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from kvorum import TLS, Client
from loadtest.harness.launcher import Server, server_environment
from loadtest.harness.replicas import connection_flags, tool_path
from loadtest.harness.secure_cluster import PASSWORD, SecureCluster
from loadtest.harness.slow_sync import slow_syncs
from ops.certificates import CertificateSpec, Validity, ensure_certificates


def tenant(name: str, **fields: Any) -> dict[str, Any]:
    """A tenants file entry: the keyspace and the certificate have the tenant's name."""
    return {"name": name, "keyspace": name, "common_names": [name], **fields}


class Deployment:
    """The clusters share one CA."""

    def __init__(self, clusters: Sequence[SecureCluster]) -> None:
        self.clusters = clusters
        self.directory = clusters[0].directory
        self.file = self.directory / "tenants.yaml"

    def write_file(self, tenants: Sequence[Mapping[str, Any]], **fields: Any) -> None:
        """Lists all clusters, unless `fields` says otherwise."""
        clusters = [
            {"name": f"c{index}", "endpoints": cluster.addresses} for index, cluster in enumerate(self.clusters)
        ]
        operator = {"user": "root", "password": PASSWORD}
        self.file.write_text(json.dumps({"clusters": clusters, "operator": operator, "tenants": tenants, **fields}))

    def proxy(self, flags: Mapping[str, str] | None = None) -> contextlib.AbstractContextManager[Server]:
        return self.clusters[0].proxy({"namespaces-file": str(self.file), **(flags or {})})

    def issue_certificates(self, common_names: Sequence[str]) -> None:
        specs = [CertificateSpec(name, ()) for name in common_names]
        ensure_certificates(self.directory, specs, Validity(datetime.datetime.now(datetime.UTC), 2, 1))

    def tls(self, name: str) -> TLS:
        """A client certificate with this common name."""
        if not (self.directory / f"{name}.pem").exists():
            self.issue_certificates([name])
        return TLS(self.clusters[0].tls.ca, f"{self.directory}/{name}.pem", f"{self.directory}/{name}.key")

    def client(self, proxy: Server, name: str, **options: Any) -> Client:
        return Client([proxy.address], tls=self.tls(name), **{"timeout": 30, **options})

    def command(self, index: int, *arguments: str, to: int | None = None) -> list[str]:
        """`kvorumctl keyspace ARGUMENTS` at a cluster."""
        command = [
            tool_path("kvorumctl"),
            "keyspace",
            *arguments,
            *connection_flags(self.clusters[index], "endpoints", ""),
        ]
        command += ["--dial-timeout=30s", "--command-timeout=30s"]
        return command if to is None else command + connection_flags(self.clusters[to], "to", "to-")

    def run(self, index: int, *arguments: str, to: int | None = None) -> str:
        """The output of that command. Raises RuntimeError."""
        command = self.command(index, *arguments, to=to)
        result = subprocess.run(command, env=server_environment(), capture_output=True, text=True, check=False)
        if result.returncode:
            raise RuntimeError(f"keyspace {' '.join(arguments)}: {result.stderr}")
        return result.stdout


@contextlib.contextmanager
def running_deployment(
    count: int, size: int = 1, flags: Mapping[str, str] | None = None, sync_delay_s: float = 0.0
) -> Iterator[Deployment]:
    """`count` clusters of `size` members. They are killed on exit."""
    clusters: list[SecureCluster] = []
    with contextlib.ExitStack() as stack:
        slow = stack.enter_context(slow_syncs(sync_delay_s)) if sync_delay_s else None
        try:
            for _ in range(count):
                directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvorum-deployment-")))
                for first in clusters[:1]:
                    for path in (*first.directory.glob("*.pem"), *first.directory.glob("*.key")):
                        shutil.copy(path, directory)
                clusters.append(
                    stack.enter_context(contextlib.closing(SecureCluster(directory, flags or {}, size=size)))
                )
                if slow is None:
                    clusters[-1].start()
                else:
                    slow.submit(clusters[-1].start).result()
                clusters[-1].enable_auth({})
            yield Deployment(clusters)
        finally:
            for member in [member for cluster in clusters for member in cluster.running]:
                member.kill()
