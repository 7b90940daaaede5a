"""Machines whose clients and peers share a CA, as an etcd from kubespray has them."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime

from kvorum import TLS, Client
from ops.certificates import CertificateSpec, Validity, ensure_certificates
from tests.node.join.machines import flags_of, machines
from tests.waiting import DEADLINE_S


def files_of(pki, name):
    return TLS(pki / "ca.pem", pki / f"{name}.pem", pki / f"{name}.key")


def peer_flags(tls):
    return {"peer-trusted-ca-file": str(tls.ca), "peer-cert-file": str(tls.certificate), "peer-key-file": str(tls.key)}


@contextmanager
def machines_with_one_ca(directory):
    """Yields machines on which nothing runs yet. `pki` also has a certificate of the client `app`."""
    pki = directory / "pki"
    specs = [CertificateSpec(name, ("127.0.0.1",)) for name in ("member", "root", "app")]
    ensure_certificates(pki, specs, Validity(datetime.now(UTC), 60, 1))
    own = files_of(pki, "member")
    flags = {"trusted-ca-file": str(own.ca), "cert-file": str(own.certificate), "key-file": str(own.key)}
    flags |= {"client-cert-auth": "true", "enable-auth": "true", **peer_flags(own), "election-timeout": "5000"}
    with machines(directory, flags=flags, secure=False) as cluster:
        cluster.pki = pki
        cluster.tls = files_of(pki, "root")
        cluster.tls_flags = flags_of(cluster.tls)
        for member in cluster.members:
            member.tls = cluster.tls
        with Client([member.endpoint for member in cluster.members], tls=cluster.tls, timeout=DEADLINE_S) as client:
            cluster.client = client
            yield cluster


@contextmanager
def writes_that_must_succeed(client):
    """Writes during the block, and raises the error of any write that fails."""
    stopped = threading.Event()

    def write():
        count = 0
        while not stopped.wait(0.01):
            count += 1
            client.put("count", str(count))
        return count

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        try:
            yield
        finally:
            stopped.set()
        count = writing.result()
    assert int(client.get("count").value) == count
