"""A member and a proxy as they are deployed: with a cluster secret, mTLS, authentication and tenants."""

from __future__ import annotations

import os
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

from kvorum.base.protocol.identities import CA_FILE, TENANT_CA_FILE, TenantMark, proxy_mark
from kvorum.embed.process_group import TIMEOUT_S, wait_until
from kvorum.embed.server import Server

if TYPE_CHECKING:
    from kvorum import Client, KeyspaceSettings

VALIDITY_S: Final = 30 * 86400


class _Proxy(Server):
    def _scheme(self, side: str) -> str:
        return "https"

    def _all_flags(self) -> dict[str, str]:
        return {"address": self.address, "listen-addr": self.address, "data-dir": str(self.data_dir)} | self.flags


class Deployment:
    """A member and a proxy on loopback, with mTLS and authentication. `with Deployment() as deployment:` starts them,
    and deletes their data and certificates at the end of the block."""

    def __init__(
        self,
        *,
        flags: Mapping[str, object] | None = None,
        proxy_flags: Mapping[str, object] | None = None,
        program: Sequence[str] = (),
    ) -> None:
        """`flags` are the member's, and `proxy_flags` the proxy's. `program` is another `kvorum` command, such as the
        archive's. Raises StartError as `Server` does."""
        from kvorum.base.net.cluster_secret import ClusterSecret  # a large import

        self._owner = os.getpid()
        self._secret = ClusterSecret.create(time.time())
        with ExitStack() as resources:
            self._directory = Path(resources.enter_context(tempfile.TemporaryDirectory(prefix="kvorum-")))
            self.secret_file = self._directory / "cluster.pem"
            """The cluster secret, as for `kvorumctl secret issue`."""
            _write_private(self.secret_file, self._secret.encode())
            files = self._issue("member", hosts=("127.0.0.1",))
            tls_flags = {
                "trusted-ca-file": files / CA_FILE,
                "cert-file": files / "identity.pem",
                "key-file": files / "identity.key",
                "client-cert-auth": True,
            }
            self.member = Server(flags={**tls_flags, **(flags or {})}, program=program)
            """The member, which rejects a tenant's certificate."""
            resources.callback(self.member.close)
            credentials = self._issue("proxy", hosts=("127.0.0.1",), mark=proxy_mark("proxy"))
            self.proxy: Server = _Proxy(
                name="proxy",
                flags={"endpoints": self.member.endpoint, "credentials": credentials, **(proxy_flags or {})},
                program=[*(program or [sys.executable, "-P", "-m", "kvorum"]), "grpc-proxy", "start"],
            )
            """The proxy. It can be stopped, killed and started as the member can."""
            resources.callback(self.proxy.close)
            self._resources = resources.pop_all()
        self.root: Client = self._client(self.root_environment(), timeout=TIMEOUT_S)
        """The operator's client at the member."""

    def start(self) -> None:
        """Starts the member, enables authentication with the user root, and starts the proxy. Call it once."""
        self.member.start()
        self.root.add_user("root")
        self.root.grant_role("root", "root")
        self.root.enable_auth()
        self.proxy.start()

    def add_tenant(self, name: str, settings: KeyspaceSettings | None = None) -> None:
        """Creates a keyspace, and waits until the proxy serves it. Raises Refused if the name is in use."""
        from kvorum import Client, PermissionDenied, Unavailable

        self.root.create_keyspace(name, settings)
        environment = self.environment("root", tenant=name)

        def is_served() -> bool:
            with Client.from_env(environment) as client:
                try:
                    client.get("probe")
                except PermissionDenied, Unavailable:
                    return False
            return True

        wait_until(is_served, f"the proxy to serve {name}", TIMEOUT_S)

    def environment(self, name: str, *, tenant: str | None = None) -> dict[str, str]:
        """Issues a certificate for the user `name` at the proxy, in a tenant's keyspace or else in the default one.
        Returns the variables with which kvorumctl and `Client.from_env` use it."""
        from kvorum.client.copies import require_serving
        from kvorum.client.operator_api import LIST
        from kvorum.pb.operator_pb2 import ListRequest

        if tenant is None:
            return _variables(self._issue(name), self.proxy)
        entry = require_serving(self.root.call(LIST, ListRequest(names=[tenant])), tenant)
        directory = self._issue(name, mark=TenantMark(tenant, entry.lineage).uri, is_tenant=True)
        return _variables(directory, self.proxy)

    def root_environment(self) -> dict[str, str]:
        """The operator's variables, as for `kvorumctl keyspace` or `kvorumctl user`. They name the member."""
        return _variables(self._issue("root"), self.member)

    def client(self, name: str, *, tenant: str | None = None, **options: Any) -> Client:
        """A client with such a certificate, which `close` closes too. `options` are those of `Client`."""
        return self._client(self.environment(name, tenant=tenant), **options)

    def close(self) -> None:
        """Stops both servers, and deletes their files. Does nothing in a forked child."""
        if os.getpid() == self._owner:
            self._resources.close()

    def __enter__(self) -> Self:
        with ExitStack() as on_error:
            on_error.callback(self.close)
            self.start()
            on_error.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _client(self, environment: Mapping[str, str], **options: Any) -> Client:
        from kvorum import Client

        return self._resources.enter_context(Client.from_env(environment, **options))

    def _issue(self, name: str, *, hosts: Sequence[str] = (), mark: str = "", is_tenant: bool = False) -> Path:
        """Returns a new directory with the certificate's files. One with `hosts` is a server's."""
        from kvorum.base.net.cluster_secret import ca_bundle, issue

        secret = self._secret
        signers = secret.tenant_cas if is_tenant else secret.client_cas
        pair = issue(signers, "" if hosts else name, hosts, time.time(), VALIDITY_S, mark)
        directory = Path(tempfile.mkdtemp(dir=self._directory))
        _write_private(directory / CA_FILE, ca_bundle(secret.client_cas))
        _write_private(directory / "identity.pem", pair.certificate_pem)
        _write_private(directory / "identity.key", pair.key_pem)
        if hosts:
            _write_private(directory / TENANT_CA_FILE, ca_bundle(secret.tenant_cas))
        return directory


def _write_private(path: Path, text: str) -> None:
    path.touch(0o600)
    path.write_text(text)


def _variables(directory: Path, server: Server) -> dict[str, str]:
    return {
        "ETCDCTL_ENDPOINTS": server.endpoint,
        "ETCDCTL_CACERT": str(directory / CA_FILE),
        "ETCDCTL_CERT": str(directory / "identity.pem"),
        "ETCDCTL_KEY": str(directory / "identity.key"),
    }
