"""Members, a proxy, a gateway and a client that trust only an intermediate CA and listen on 0.0.0.0."""

import ssl
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from kvorum import TLS, Client, Unavailable
from kvorum.gateway.balance import Endpoint
from kvorum.gateway.verify import verifier
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind
from loadtest.harness.proxies import Gateway, Proxy
from tests.node.raft.peers.certificates import Authority
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

LOOPBACKS = ["127.0.0.1", *(["[::1]"] if Path("/proc/net/if_inet6").exists() else [])]


def wildcard(address):
    return address.replace("127.0.0.1", "0.0.0.0")


@pytest.mark.smoke
def test_member_proxy_and_gateway_work_with_intermediate_ca_over_ipv4_and_ipv6(tmp_path):
    root = Authority(tmp_path, "root")
    ca, sibling = Authority(tmp_path, "intermediate", root), Authority(tmp_path, "sibling", root)
    own = ca.certificate("", ["localhost", "127.0.0.1", "::1"])
    files = {"cert-file": own.certificate, "key-file": own.key, "trusted-ca-file": ca.file}
    with ExitStack() as stack:
        flags = files | {f"peer-{name}": file for name, file in files.items()}
        cluster = stack.enter_context(closing(Cluster(Kind.KVORUM, tmp_path, 2, flags)))
        for member in cluster.members:
            member.flags |= {
                "listen-client-urls": f"https://{wildcard(member.address)}",
                "advertise-client-urls": f"https://{member.address}",
                "listen-peer-urls": f"https://{wildcard(member.peer_address)}",
                "initial-advertise-peer-urls": f"https://{member.peer_address}",
                "initial-cluster": member.flags["initial-cluster"].replace("http:", "https:"),
            }
        cluster.start()  # each peer checks the other's IPv4 address against its certificate
        flags = files | {"cert": own.certificate, "key": own.key, "cacert": ca.file}
        proxy = stack.enter_context(closing(Proxy(Kind.KVORUM, tmp_path, cluster.addresses, flags)))
        gateway = stack.enter_context(closing(Gateway(Kind.KVORUM, tmp_path, cluster.addresses)))
        for server in (proxy, gateway):
            server.flags["listen-addr"] = wildcard(server.address)
            server.start()

        for server in (member, proxy, gateway):
            for host in LOOPBACKS:
                address = server.address.replace("127.0.0.1", host)
                with Client(address, tls=TLS(ca.file, own.certificate, own.key), timeout=DEADLINE_S) as db:
                    db.put("k", address)
                    assert db.get("k").text == address

        endpoint = Endpoint("127.0.0.1", int(member.address.rpartition(":")[2]))
        verifier(str(ca.file), "localhost")(endpoint)
        with pytest.raises(ssl.SSLCertVerificationError):
            verifier(str(sibling.file), "localhost")(endpoint)

        # Trusting an intermediate CA does not extend to other CAs under its root.
        other = sibling.certificate("other")
        other.certificate.write_bytes(b"".join(f.read_bytes() for f in (other.certificate, sibling.file, root.file)))
        tls = TLS(ca.file, other.certificate, other.key)
        with Client(member.address, tls=tls, timeout=0.5) as db, pytest.raises(Unavailable):
            db.get("k")
