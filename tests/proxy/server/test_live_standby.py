"""Python clients during a cutover with mTLS and authentication: direct, through a proxy and through the gateway."""

import contextlib
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum import AuthError, Client, Timeout, Unavailable
from kvorum.client import api
from kvorum.errors import IS_REPLICA
from kvorum.pb.rpc_pb2 import AuthenticateRequest
from loadtest.harness.launcher import Kind, wait_until
from loadtest.harness.proxies import running_gateway
from loadtest.harness.replicas import replica_command, running_replica
from loadtest.harness.secure_cluster import PASSWORD, disposable_cluster
from tests.long_probes import long_probes
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

__all__ = ["long_probes"]

FLAGS = {"bcrypt-cost": "4"}


@pytest.mark.rotating
@pytest.mark.usefixtures("long_probes")
def test_writes_watches_and_locks_continue_at_the_new_cluster():
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        source = enter(disposable_cluster(Kind.KVORUM, FLAGS, size=1))
        source.enable_auth({})
        replica = enter(running_replica(source, flags=FLAGS))
        with replica.client(replica.addresses) as early:
            early.status()

            def put_is_rejected():
                with pytest.raises((Unavailable, Timeout)) as raised:
                    early.put("a", "", timeout=1)
                if IS_REPLICA.message not in str(raised.value):  # a paused replica has not responded in time
                    return False
                assert isinstance(raised.value, Unavailable) and not raised.value.maybe_applied
                return True

            wait_for(put_is_rejected)

        both, tls = [*source.addresses, *replica.addresses], source.tls
        proxy = enter(source.proxy({"endpoints": ",".join(both), "endpoints-auto-sync-interval": "200ms"}))
        flags = {"standby-endpoints": both[1], "cacert": tls.ca, "cert": tls.certificate, "key": tls.key}
        gateway = enter(running_gateway(Kind.KVORUM, source.addresses, flags))
        writers = {
            "direct": enter(source.client(both)),
            "synced": enter(Client(both, tls=tls, user="root", password=PASSWORD, timeout=DEADLINE_S, auto_sync=0.2)),
            "proxy": enter(source.client([proxy.address])),
        }
        # A client that only watches has no other call that would lead its login to the new cluster.
        readers = [enter(source.client(addresses)) for addresses in (both, [proxy.address], [gateway.address])]
        watches = [enter(client.watch(prefix="k/")) for client in (*writers.values(), *readers)]
        locks = {name: enter(client.lock(name, ttl=60)) for name, client in writers.items()}
        revisions = {name: [] for name in writers}
        stop = threading.Event()

        def write(name):
            while not stop.wait(0.01):
                revisions[name].append(writers[name].put(f"k/{name}", "").revision)

        with ThreadPoolExecutor(len(writers)) as pool:
            results = pool.map(write, writers)
            try:
                wait_until(lambda: all(revisions.values()), "the first writes", DEADLINE_S)
                command = replica_command(replica, "cutover", "--freeze-timeout=30s", source=source)
                subprocess.run(command, stdin=subprocess.DEVNULL, timeout=DEADLINE_S, check=True)
            finally:
                stop.set()
            list(results)

        for name, client in writers.items():
            revisions[name].append(client.put(f"k/{name}", "").revision)
            assert client.txn(when=[locks[name].held]).succeeded
            assert client.renew_lease(locks[name].lease_id) > 0
        expected = sorted(revision for written in revisions.values() for revision in written)
        for watch in watches:
            assert [watch.next(DEADLINE_S).revision for _ in expected] == expected


def test_etcd_rejects_a_replicas_token_without_waiting_for_its_index():
    with disposable_cluster(Kind.ETCD, FLAGS, size=1) as etcd:
        etcd.enable_auth({})
        with running_replica(etcd, flags=FLAGS) as replica, Client(replica.addresses, tls=etcd.tls) as client:
            for _ in range(50):  # each login raises the replica's index, until it is beyond etcd's
                token = client.call(api.AUTHENTICATE, AuthenticateRequest(name="root", password=PASSWORD)).token
        with Client(etcd.addresses, tls=etcd.tls, token=token) as client, pytest.raises(AuthError):
            client.put("a", "")
