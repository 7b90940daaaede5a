"""Three members, two proxies and a gateway, each on a host of its own, with mTLS, authentication and two tenants."""

import datetime
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from kvorum import Client, EtcdError
from kvorum.base.protocol.identities import TenantMark
from kvorum.client.operator_api import LIST
from kvorum.pb.operator_pb2 import ListRequest
from loadtest.generators.go_load import LoadFailed
from loadtest.harness.deployment import Deployment
from loadtest.harness.launcher import Kind, Server
from loadtest.harness.network import Network
from loadtest.harness.proxies import Gateway, Proxy
from loadtest.harness.secure_cluster import PASSWORD, SecureCluster
from ops.certificates import CertificateSpec, Validity, ensure_certificates

TENANTS = ("alpha", "beta")
WITH_PASSWORD = "beta"
"""The other tenant's certificate names its user."""

MEMBERS_NAME = "members.test"
SAMPLE_S = 0.5
MIN_SHARE = 0.2
"""A victim receives at least this share of its tier's client traffic. Probes alone are far below it."""


class Stack:
    """A tenant has a keyspace, a certificate, a user and a prefix with its name.

    With etcd it has only the certificate and the prefix. Authentication stays disabled there, because etcd's proxy
    would lose locks and watches without any fault.

    The servers are never closed: they exit with the namespaces.
    """

    def __init__(
        self, kind: Kind, directory: Path, logs: Path, proxy_flags: Mapping[str, str], *, one_name: bool
    ) -> None:
        self.kind = kind
        self.network = network = Network(directory)
        hosts = [network.add_host() for _ in range(6)]
        network.set_name(MEMBERS_NAME, hosts[:3])
        # etcd's proxy rejects a certificate with a common name.
        server = CertificateSpec("server", (MEMBERS_NAME, *(host.ip for host in hosts)), has_common_name=False)
        ensure_certificates(directory, [server], Validity(datetime.datetime.now(datetime.UTC), 2, 1))
        self.cluster = cluster = SecureCluster(directory, {}, kind=kind, hosts=hosts[:3])
        self.members = cluster.members
        self.deployment = Deployment([cluster])
        addresses = [f"{MEMBERS_NAME}:{hosts[0].port}"] if one_name else cluster.addresses
        endpoints = [f"https://{address}" for address in addresses]
        self.proxies = []
        for name, host in (("proxy1", hosts[3]), ("proxy2", hosts[4])):
            flags = cluster.client_flags | cluster.server_flags
            if kind is Kind.KVORUM:
                flags = cluster.proxy_credentials(name, (host.ip, hosts[5].ip)) | dict(proxy_flags)
            self.proxies.append(Proxy(kind, directory, endpoints, flags, name, host))
        self.gateway = Gateway(kind, directory, [proxy.address for proxy in self.proxies], host=hosts[5])
        self.servers = [*self.members, *self.proxies, self.gateway]
        for each in self.servers:
            each.log_path = logs / f"{each.name}.log"
        self._root = cluster.client(cluster.addresses)

    def start(self) -> None:
        self.cluster.start()
        with ThreadPoolExecutor() as pool:
            if self.kind is Kind.KVORUM:
                self.cluster.enable_auth({})
                list(pool.map(self._add_keyspace, TENANTS))
            list(pool.map(Server.start, self.proxies))
        self.gateway.start()

    def _add_keyspace(self, tenant: str) -> None:
        self.deployment.run(0, "create", tenant, *([f"--common-name={tenant}"] if tenant == WITH_PASSWORD else []))
        if tenant != WITH_PASSWORD:
            (keyspace,) = self._root.call(LIST, ListRequest(names=[tenant])).keyspaces
            mark = TenantMark(tenant, keyspace.entry.lineage)
            self.cluster.issue(self.deployment.directory / tenant, tenant, mark=mark.uri)
        self.cluster.enable_auth({tenant: f"{tenant}/"}, keyspace=tenant, user="root", password=PASSWORD)

    def direct_client(self, tenant: str) -> Client:
        """An operator's client for the tenant's keys, which bypasses gateway and proxies."""
        if self.kind is Kind.ETCD:
            return self.cluster.client(self.cluster.addresses)
        return self.cluster.client(
            self.cluster.addresses, keyspace=tenant, keyspace_user="root", keyspace_password=PASSWORD
        )

    def endpoints(self, names: Sequence[str]) -> str:
        """Returns the addresses of these servers, as the value of a client's flag."""
        return ",".join(server.address for server in self.servers if server.name in names)

    def tier_of(self, server: Server) -> Sequence[Server]:
        return self.members if server in self.members else self.proxies if server in self.proxies else [server]

    def choose_victim(self, name: str) -> tuple[Server, float]:
        """The `leader`, a `follower` or a named server, and its traffic share. Raises LoadFailed if it is idle."""
        named = next((server for server in self.servers if server.name == name), None)
        for _ in range(10):
            shares = _traffic_shares(self.tier_of(named) if named else self.members)
            victim = named or max(shares, key=shares.__getitem__)
            if not named and self._is_leader(victim) != (name == "leader"):
                # The proxies choose their members, so it is the leadership that has to move.
                other = next(member for member in self.members if member is not victim)
                self._root.move_leader(self._root.status((victim if name == "leader" else other).address).member_id)
            elif shares[victim] >= MIN_SHARE:
                return victim, shares[victim]
        raise LoadFailed(f"the victim ({name}) carries too little traffic")

    def _is_leader(self, member: Server) -> bool:
        return self._root.status(member.address).is_leader

    def broken_servers(self, victim: Server) -> list[str]:
        """Waits until the victim serves a linearizable read again. Reports if it does not, and any server's exit."""
        broken = {each: f"exited with {reason}" for each in self.servers if (reason := each.exit_reason())}
        tls = self.cluster.tls if victim in self.members else self.deployment.tls(TENANTS[0])
        try:
            with Client(victim.address, tls=tls, user="root", password=PASSWORD, timeout=20) as db:
                db.get("probe")
        except EtcdError as error:
            broken.setdefault(victim, f"does not serve: {error}")
        return [f"{server.name} {reason}" for server, reason in broken.items()]


def _traffic_shares(tier: Sequence[Server]) -> dict[Server, float]:
    """Each server's share of the bytes that clients are sending to these servers."""
    before = {server: server.host.received_bytes(server.address) for server in tier}
    time.sleep(SAMPLE_S)
    received = {server: max(0, server.host.received_bytes(server.address) - before[server]) for server in tier}
    return {server: count / (sum(received.values()) or 1) for server, count in received.items()}
