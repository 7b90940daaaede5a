"""A TLS cluster of a given release, and writers that keep running while it is upgraded."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count

from kvorum import EtcdError
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind, wait_until
from tests.seeds import scaled
from tests.servers import COMMON_FLAGS, FAST_ELECTIONS
from tests.upgrade.releases import use_source_tree
from tests.waiting import DEADLINE_S

WRITES = scaled(100)
WRITERS = 4
REPEATS = 300
"""Of the key in its value: enough for the migration to format 3 to have work."""


def secure_cluster(directory, tls, tree, extra_flags=(), size=3):
    """Members of that release, not yet started."""
    files = {"trusted-ca-file": tls.ca, "cert-file": tls.certificate, "key-file": tls.key, "client-cert-auth": "true"}
    flags = {side + name: str(value) for name, value in files.items() for side in ("", "peer-")}
    cluster = Cluster(Kind.KVORUM, directory, size, COMMON_FLAGS | FAST_ELECTIONS | flags | dict(extra_flags))
    for member in cluster.members:
        use_source_tree(member, tree)
        member.flags = {name: value.replace("http:", "https:") for name, value in member.flags.items()}
        member.flags |= dict.fromkeys(("listen-client-urls", "advertise-client-urls"), f"https://{member.address}")
        member.flags["listen-peer-urls"] = f"https://{member.peer_address}"
    return cluster


@contextmanager
def writing(connect, acknowledged):
    """Writers record the revision of each acknowledged key. Yields a function that waits for `WRITES` more."""
    stop = threading.Event()
    numbers = count()

    def write():
        with connect() as db:
            while not stop.is_set():
                key = b"k/%d" % next(numbers)
                try:
                    acknowledged[key] = db.put(key, key * REPEATS).revision
                except EtcdError as error:
                    if not error.maybe_applied:
                        raise

    def wait_for_writes():
        target = len(acknowledged) + WRITES
        wait_until(lambda: len(acknowledged) >= target or any(other.done() for other in writers), "writes", DEADLINE_S)

    with ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(write) for _ in range(WRITERS)]
        try:
            yield wait_for_writes
        finally:
            stop.set()
    for writer in writers:
        writer.result()


def restart_together(members, timeout_s=DEADLINE_S):
    """Upgrades from a release before 0.31.0. The members are killed, so the new release replays their WALs."""
    for member in members:
        member.kill()
    for member in members:
        use_source_tree(member, None)
        member.launch()
    for member in members:
        member.wait_ready(timeout_s)
