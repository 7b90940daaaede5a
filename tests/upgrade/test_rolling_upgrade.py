"""A rolling upgrade from the previous release, under writes, with mTLS and authentication, loses nothing.

`KVORUM_UPGRADE_WRITES=N` sets the number of acknowledged writes between two steps.
"""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from itertools import count, takewhile

import pytest

from kvorum import Client, EtcdError, __version__
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind, wait_until
from tests.servers import COMMON_FLAGS
from tests.upgrade.releases import PREVIOUS, export_source_tree, release_of, use_source_tree

WRITES = int(os.environ.get("KVORUM_UPGRADE_WRITES", "100"))
WRITERS = 4
REPEATS = 300
"""Of the key in its value: enough for the migration to format 3 to have work."""
TIMEOUT_S = 60


def secure_cluster(directory, tls, tree, extra_flags=()):
    """Three members of that release, not yet started."""
    files = {"trusted-ca-file": tls.ca, "cert-file": tls.certificate, "key-file": tls.key, "client-cert-auth": "true"}
    flags = {side + name: str(value) for name, value in files.items() for side in ("", "peer-")}
    cluster = Cluster(Kind.KVORUM, directory, 3, COMMON_FLAGS | flags | dict(extra_flags))
    for member in cluster.members:
        use_source_tree(member, tree)
        member.flags = {name: value.replace("http:", "https:") for name, value in member.flags.items()}
        member.flags |= dict.fromkeys(("listen-client-urls", "advertise-client-urls"), f"https://{member.address}")
        member.flags["listen-peer-urls"] = f"https://{member.peer_address}"
    return cluster


@pytest.fixture
def cluster(tmp_path, tls):
    with closing(secure_cluster(tmp_path, tls, export_source_tree(PREVIOUS, tmp_path))) as cluster:
        cluster.start()
        yield cluster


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
        wait_until(lambda: len(acknowledged) >= target or any(other.done() for other in writers), "writes", TIMEOUT_S)

    with ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(write) for _ in range(WRITERS)]
        try:
            yield wait_for_writes
        finally:
            stop.set()
    for writer in writers:
        writer.result()


@pytest.mark.full
def test_rolling_upgrade_under_load_loses_no_write_event_lease_or_user(cluster, tls):
    assert {release_of(member) for member in cluster.members} == {"0.1.0"}
    with Client(cluster.addresses, tls=tls, timeout=TIMEOUT_S) as db:
        db.add_user("root", "secret")
        db.grant_role("root", "root")
        db.enable_auth()
    connect = partial(Client, tls=tls, user="root", password="secret", timeout=TIMEOUT_S)
    acknowledged, users = {}, {"root"}

    def add_a_user_at_each_member():
        for member in cluster.running:
            with connect(member.address) as direct:
                name = f"user{len(users)}"
                direct.add_user(name, "secret")
                users.add(name)

    with connect(cluster.addresses) as db, db.lease(ttl=30) as lease, db.watch(prefix="k/", after=1) as changes:
        db.put("leased", "alive", lease=lease)
        with writing(partial(connect, cluster.addresses), acknowledged) as wait_for_writes:
            wait_for_writes()
            for member in cluster.members:
                member.stop()
                wait_for_writes()
                add_a_user_at_each_member()
                assert not any(
                    list(other.data_dir.glob("member/db/*.blob")) or other.log_records("migrating")
                    for other in cluster.members
                )
                use_source_tree(member, None)
                member.start()
                wait_for_writes()
                add_a_user_at_each_member()
        last = db.put("k/end", "k/end" * REPEATS).revision
        before_end = takewhile(lambda change: change.revision < last, changes)
        watched = [(event.key, change.revision) for change in before_end for event in change]
        assert [revision for _, revision in watched] == list(range(3, last))
        assert acknowledged.items() <= set(watched)
        hashes = set()
        for member in cluster.members:
            assert release_of(member) == __version__
            wait_until(partial(member.log_records, "migrated the store"), "the migration", TIMEOUT_S)
            assert list(member.data_dir.glob("member/db/*.blob"))
            assert not member.log_records("process failed")
            with connect(member.address) as direct:
                stored = {(item.key, item.value) for item in direct.scan(prefix="k/")}
                assert stored == {(key, key * REPEATS) for key, _ in [*watched, (b"k/end", last)]}
                assert direct.get("leased").value == b"alive"
                assert set(direct.users()) == users
                hashes.add(direct.hash_keys(revision=last))
        assert len(hashes) == 1
    print(f"{len(acknowledged)} acknowledged writes, {len(watched)} events")
