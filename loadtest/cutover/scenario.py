"""Moves Go clients from one three-member cluster to another, with mTLS and authentication. Needs Go.

The exit status is 1 if a write, event, lease or user is lost, a lock is held twice, or the stores' hashes differ.
"""

import contextlib
import secrets
import sys
from collections import Counter
from collections.abc import Iterator

from kvorum import Client
from loadtest import options
from loadtest.cutover.check import check, longest_pause_s
from loadtest.cutover.clients import PREFIX, Clients, running_clients
from loadtest.cutover.pair import Replicator, cut_over, gateway_for, replicator
from loadtest.generators.go_load import build
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind
from loadtest.harness.replicas import root_client, running_replica
from loadtest.harness.secure_cluster import PASSWORD, SecureCluster, disposable_cluster

MAX_REPORTED = 20


def check_clients(clients: Clients, before_cutover: int) -> list[str]:
    journal = clients.finish()
    counts = Counter(record["kind"] for record in journal)
    print(f"  {counts['acknowledged']} transactions, {counts['granted']} leases, {counts['locked']} lock acquisitions")
    for error, count in Counter(record["error"] for record in journal if "error" in record).most_common():
        print(f"  {count} transactions failed: {error}")
    print(f"  longest write pause in the cutover: {longest_pause_s(journal, before_cutover):.2f} s")
    return [f"{violation.kind.value}: {violation.detail}" for violation in check(journal)]


def write_seed(client: Client) -> None:
    """Gives the snapshot a history, a compaction, and a lease."""
    lease = client.grant_lease(86400)
    for number in range(40):
        client.put(f"seed/{number % 7}", str(number), lease=lease)
    client.compact(20)


def migrate(source: SecureCluster, replica: Cluster, clients: Clients, transactions: int, deleted_keys: int) -> int:
    """Follows the source through faults, then cuts over. Returns a revision from just before the cutover."""
    with root_client(source) as old, root_client(replica) as new:

        def compact(follower: Replicator, revision: int) -> None:
            clients.advance(1)
            follower.wait_for(lambda: new.status().revision >= revision, f"revision {revision}")
            old.compact(revision)

        clients.advance(transactions)
        with replicator(source, replica, "follow") as follower:
            print("following, with compactions and a change of users", flush=True)
            compact(follower, clients.advance(transactions))
            old.add_user("added", PASSWORD)
            old.grant_role("added", "app")
            old.delete_user("deleted")
            compact(follower, clients.advance(transactions))
        print("killed the follower", flush=True)
        clients.advance(transactions)
        with replicator(source, replica, "follow") as follower:
            print(f"following a delete of {deleted_keys} keys", flush=True)
            compact(follower, clients.create_and_delete(deleted_keys))
            before = clients.advance(transactions)
            follower.wait_for(lambda: new.status().revision >= before, f"revision {before}")
            print(cut_over(source, replica).output(), end="", flush=True)
    clients.advance(transactions)
    return before


def check_users(source: SecureCluster, replica: Cluster) -> Iterator[str]:
    with root_client(replica) as root, source.client(replica.addresses, "added") as added:
        if (users := sorted(root.users())) != ["added", "app", "root"]:
            yield f"the new cluster has the users {users}"
        added.get(PREFIX)  # raises without the password or the role


def check_hashes(source: SecureCluster, replica: Cluster) -> Iterator[str]:
    """Compares all members at the source's last revision. etcd is restarted for this; its alarm still blocks writes."""
    source.start()
    with root_client(source) as old, root_client(replica) as new:
        revision = max(old.status(address).revision for address in source.addresses)
        hashes = {
            address: client.hash_keys(address, revision=revision)[:2]
            for client, cluster in ((old, source), (new, replica))
            for address in cluster.addresses
        }
    if len(set(hashes.values())) > 1:
        yield f"hashes and compact revisions differ at revision {revision}: {hashes}"
    else:
        print(f"  all {len(hashes)} members have the same HashKV at revision {revision}")


def run(kind: Kind, seed: int, transactions: int, deleted_keys: int) -> list[str]:
    """The violations in one migration. Raises LoadFailed."""
    with contextlib.ExitStack() as stack:
        source = stack.enter_context(disposable_cluster(kind, {}))
        source.enable_auth({"app": PREFIX, "deleted": PREFIX})
        with root_client(source) as client:
            write_seed(client)
        replica = stack.enter_context(running_replica(source, 3))
        with (
            gateway_for(source, replica) as gateway,
            running_clients([gateway.address], seed, tls=source.tls, user="app", password=PASSWORD) as clients,
        ):
            violations = check_clients(clients, migrate(source, replica, clients, transactions, deleted_keys))
        return [*violations, *check_users(source, replica), *check_hashes(source, replica)]


def main() -> None:
    parser = options.new_parser("cutover", __doc__)
    options.add_etcd(parser, "the source is this etcd instead of kvorum")
    parser.add_argument(
        "--seed", type=options.bounded_int(0, 2**63 - 1), default=secrets.randbits(32), help="default: random"
    )
    options.add_count(parser, "--transactions", 200, "transactions between two steps")
    options.add_count(parser, "--delete", 100_000, "keys in the large delete")
    args = parser.parse_args()
    kind, server = (Kind.ETCD, args.etcd) if args.etcd else (Kind.KVORUM, "kvorum")
    build("journal")
    print(f"from {server}, --seed {args.seed}", flush=True)
    if violations := run(kind, args.seed, args.transactions, args.delete):
        sys.exit("\n".join([f"{len(violations)} violations:", *violations[:MAX_REPORTED]]))
    print("passed")
