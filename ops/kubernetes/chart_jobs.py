"""The steps that the Jobs of the Helm chart in ops/helm/kvorum run.

    secrets        before an install or upgrade: creates the cluster secret once, and issues the clients' certificates
    claim          before an install or upgrade: creates the claim for the scheduled snapshots
    start-restore  before an install: runs `restore` in a pod of its own, once
    restore        fills one member's volume from a backup, a snapshot or its own old data
    init           during an install: creates the cluster, once
    shrink         before an upgrade or rollback: removes the members whose pods are about to stop, and outdated Jobs
    settle         after any of these: waits until every pod is a voter, and records that the cluster exists
    apply          after `settle`: applies the cluster file, if the values have one
    test           for `helm test`

Each step can be repeated, and `kubectl apply` starts all of them at once. Root's certificate comes from kvorumctl's
variables. An upgrade may pair the chart with an older image, so the steps of an upgrade receive their newer settings
as CHART_… variables, not as flags.
"""

import argparse
import base64
import json
import math
import os
import secrets
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from kvorum import TLS, Client, EtcdError
from kvorum.base.net import cluster_secret
from kvorum.base.net.certificates import is_valid_host
from kvorum.base.net.cluster_secret import BadSecret, ClusterSecret
from kvorum.base.protocol.identities import proxy_mark
from kvorum.errors import MEMBER_WAITING
from kvorum.node import datadir
from kvorum.node.identity import read_identity
from kvorum.node.raft.wal.disk import sync_directory_tree
from ops.kubernetes.chart_api import VALUES_LABEL, Failed, Kubernetes, Release, retry, with_common_metadata
from ops.kubernetes.chart_restore import Restore
from ops.kubernetes.chart_state import CLUSTER, Record, protect_snapshot_claim, provide_snapshot_claim

CALL_TIMEOUT_S: Final = 5.0
SECRET_KEY: Final = "cluster.pem"

Run = Callable[..., str]
"""Runs kvorumctl or kvorumutl with the arguments that follow, and returns its output. Raises Failed."""


def run_tool(tool: str, *arguments: str) -> str:
    """Prints and returns the tool's output. Raises Failed."""
    command = [str(Path(sys.executable).with_name(tool)), *arguments]
    result = subprocess.run(command, check=False, stdout=subprocess.PIPE, text=True)
    print(result.stdout, end="", flush=True)
    if result.returncode:
        raise Failed(f"`{tool} {' '.join(arguments[:2])}` exited with {result.returncode}")
    return result.stdout


# certificates


def write_secrets(
    release: Release, api: Kubernetes, proxy_hosts: Sequence[str], now_s: float, *, proxy_credentials: bool = False
) -> None:
    """Outdated certificates are issued again, so an upgrade also completes a stage of the secret's rotation."""
    if invalid := [host for host in proxy_hosts if not is_valid_host(host)]:
        raise Failed(f'a certificate cannot name "{invalid[0]}", which is not a host name or an IP address')
    name = f"{release.name}-cluster"
    if (stored := api.get("secrets", name)) is not None:
        try:
            secret = ClusterSecret.parse(base64.b64decode(stored.get("data", {}).get(SECRET_KEY, "")))
        except BadSecret as error:
            raise Failed(f"cannot use {SECRET_KEY} in the Secret {name}: {error}") from None
    elif _has_had_secret(release, api):
        raise Failed(f"the Secret {name} is missing, and a new one would lock out every client: restore it")
    else:
        secret = ClusterSecret.create(now_s)
        data = _encode({SECRET_KEY: secret.encode()})
        api.create("secrets", {"metadata": with_common_metadata({"name": name}), "data": data})
        print(f"created the Secret {name}")
    cas = secret.client_cas
    for role, common_name, hosts in (("admin", "root", ()), ("client", "client", ()), ("proxy", "", proxy_hosts)):
        mark = proxy_mark(f"{release.name}-proxy") if role == "proxy" and proxy_credentials else ""
        # Nothing renews them between upgrades, so they last as long as their CA.
        pair = cluster_secret.issue(cas, common_name, hosts, now_s, cluster_secret.CA_VALIDITY_S, mark)
        files = {"ca.crt": cluster_secret.ca_bundle(cas), "tls.crt": pair.certificate_pem, "tls.key": pair.key_pem}
        if mark:
            files["tenant-ca.crt"] = cluster_secret.ca_bundle(secret.tenant_cas)
        _write_certificate(api, f"{release.name}-{role}", _encode(files))


def _has_had_secret(release: Release, api: Kubernetes) -> bool:
    """The StatefulSet alone does not prove that, because `kubectl apply` creates it together with this Job."""
    if api.get("statefulsets", release.name) is None:
        return False
    if not release.values_hash or api.get("secrets", f"{release.name}-admin") is not None:
        return True
    return Record(release, api).has_cluster()


def _encode(files: Mapping[str, str]) -> dict[str, str]:
    return {name: base64.b64encode(text.encode()).decode() for name, text in files.items()}


def _write_certificate(api: Kubernetes, name: str, data: Mapping[str, str]) -> None:
    """It keeps the Secret's metadata and further entries, and an equivalent certificate."""
    stored = api.get("secrets", name)
    if stored is None:
        api.create("secrets", {"metadata": with_common_metadata({"name": name}), "data": data})
        return
    updated = stored | {"metadata": with_common_metadata(stored["metadata"])}
    if _certified(stored.get("data", {})) != _certified(data) or not data.keys() <= stored["data"].keys():
        updated["data"] = stored.get("data", {}) | data
    if updated != stored:
        api.replace("secrets", updated)


def _certified(data: Mapping[str, str]) -> object:
    """The properties in which equivalent Secrets agree, or None for a damaged one."""
    try:
        certificate = x509.load_pem_x509_certificate(base64.b64decode(data["tls.crt"]))
        has_key = load_pem_private_key(base64.b64decode(data["tls.key"]), None).public_key() == certificate.public_key()
        hosts = [each.value for each in certificate.extensions if isinstance(each.value, x509.SubjectAlternativeName)]
        return data["ca.crt"], certificate.issuer, certificate.subject, hosts, has_key
    except KeyError, ValueError, TypeError:
        return None


# creation


def take_permission(release: Release, record: Record, client: Client) -> bool:
    """Whether this Job may create the cluster. Raises Failed while that is open.

    The permission is used up before the cluster exists, so no crash leaves both. But it lasts until all members wait,
    so a wrong image or StorageClass can be corrected.
    """
    if record.exists():
        return False
    has_cluster, failures = record.has_cluster(), []
    for number in release.listed:
        try:
            client.status(release.url(number, 2379))
            has_cluster = True
        except EtcdError as error:
            if MEMBER_WAITING not in error.message:
                failures.append(f"{release.name}-{number} does not respond: {error}")
    if failures and not has_cluster:
        raise Failed(failures[0])
    return record.add(CLUSTER) and not has_cluster


def delete_outdated_jobs(release: Release, api: Kubernetes) -> None:
    """`kubectl apply` leaves the Jobs of earlier values. A return to those values would find them done, and one that
    still runs would enforce its old `replicas`."""
    jobs = [job["metadata"] for job in api.find("jobs", f"{release.selector()},{VALUES_LABEL}")]
    own = [job for job in jobs if job["labels"][VALUES_LABEL] == release.values_hash]
    applied_at = max((job["creationTimestamp"] for job in own), default="")
    for job in jobs:
        if job not in own and job["creationTimestamp"] < applied_at:
            api.delete("jobs", job["name"])


# membership


def check_voters(release: Release, client: Client) -> None:
    """Raises Failed unless each pod that stays is a voter that has a leader."""
    members = {release.number_of(member): member for member in client.members()}
    for number in range(release.replicas):
        pod = f"{release.name}-{number}"
        if number not in members or members[number].learner:
            raise Failed(f"{pod} is not a voter; see its log")
        try:
            status = client.status(release.url(number, 2379))
        except EtcdError as error:
            raise Failed(f"{pod} does not serve: {error}") from None
        if status.member_id != members[number].id or not status.leader:
            raise Failed(f"{pod} is not connected to the cluster's leader")


def remove_surplus(release: Release, client: Client, run: Run) -> None:
    """Removes the members of the pods beyond `replicas` one by one, each only while all that stay are healthy."""
    while True:
        members = {number: member for member in client.members() if (number := release.number_of(member)) is not None}
        surplus = {number: member for number, member in members.items() if number >= release.replicas}
        if not surplus:
            return
        check_voters(release, client)
        leader = client.status(release.url(0, 2379)).leader
        for number, member in surplus.items():
            if member.id == leader:  # its removal would pause writes for an election timeout
                run("kvorumctl", "move-leader", f"{members[0].id:x}", f"--endpoints={release.url(number, 2379)}")
        # A member that is down goes first, because the cluster may need the others' votes to remove it.
        number = max(surplus, key=lambda number: (not _responds(client, release.url(number, 2379)), number))
        member_id = f"{surplus[number].id:x}"
        run("kvorumctl", "member", "remove", member_id, "--may-rejoin", f"--endpoints={release.url(0, 2379)}")


def _responds(client: Client, url: str) -> bool:
    try:
        client.status(url)
    except EtcdError:
        return False
    return True


def is_shrinking(release: Release, api: Kubernetes) -> bool:
    """Any other upgrade must not need the cluster, since it may be the one that repairs a setting."""
    current = api.get("statefulsets", release.name)
    return current is not None and current["spec"]["replicas"] > release.replicas


def enable_auth(client: Client) -> None:
    """Root needs no password, because the chart's pods present its certificate."""
    if client.auth_enabled():
        return
    if "root" not in client.users():
        client.add_user("root")
    if "root" not in client.roles():
        client.add_role("root")
    client.grant_role("root", "root")
    client.enable_auth()
    print("enabled authentication")


def settle(release: Release, client: Client, run: Run, needs_auth: bool) -> None:
    """A removed member rejoins if its pod restarts before the StatefulSet has shrunk, so this removes it again."""
    if needs_auth:
        enable_auth(client)
    remove_surplus(release, client, run)
    check_voters(release, client)


def check_write(client: Client) -> None:
    key = f"/kvorum/helm-test/{secrets.token_hex(8)}"
    lease = client.grant_lease(60)
    client.put(key, "written", lease=lease)
    if client.count(prefix=key) != 1:
        raise Failed(f"the key {key} is missing after it was written")
    client.revoke_lease(lease)


# restore


def newest_snapshot(path: Path) -> Path:
    """`path` itself if it is a file. The names that kvorum-snapshot gives sort by age."""
    if path.is_file():
        return path
    if not (snapshots := sorted(path.glob("snapshot-*.db"))):
        raise Failed(f"{path} is neither a file nor a directory with scheduled snapshots")
    return snapshots[-1]


def check_empty(claim: str, data_dir: Path) -> None:
    member = data_dir / "member"
    if (member / "identity").exists() or datadir.has_wal(f"{member}/wal") or datadir.has_database(f"{member}/db"):
        raise Failed(f"the claim {claim} holds data of the old cluster: delete it and its pod, or use another name")
    print(f"the claim {claim} holds no data")


def restore(release: Release, args: argparse.Namespace, run: Run) -> None:
    """Makes one pod the only member of a cluster with a new ID, which the other pods then join.

    The new data is complete before it takes the place of the old, and the old data is kept.
    """
    data_dir: Path = args.data_dir
    work = data_dir.with_name("restoring")
    has_data = read_identity(str(data_dir)) is not None
    if args.survivor and not has_data:
        raise Failed(f"{release.name}-{args.number} has no data: choose another survivor, or restore a backup")
    if has_data and not args.survivor:
        raise Failed(f"{release.name}-{args.number} has data, which a restore never replaces: delete its claim")
    if work.exists():  # from an interrupted attempt
        shutil.rmtree(work)
    work.mkdir()
    if args.survivor:
        os.close(datadir.lock(str(data_dir), args.timeout))  # its old pod may still be stopping
        source = data_dir
    elif args.snapshot:
        source = newest_snapshot(args.snapshot)
    else:
        source = work / "export.db"
        export = json.loads(run("kvorumctl", "backup", "export", *args.export, "--write-out=json", str(source)))
        if export["omissions"] and not args.allow_incomplete:
            raise Failed(f"{'; '.join(export['omissions'])}. To restore it all the same, set bootstrap.allowIncomplete")
    print(f"restoring {source}")
    pod, url = f"{release.name}-{args.number}", release.url(args.number, 2380)
    run(
        *("kvorumutl", "snapshot", "restore", str(source), f"--data-dir={work / 'data'}", f"--name={pod}"),
        *(f"--initial-cluster={pod}={url}", f"--initial-advertise-peer-urls={url}"),
        f"--initial-cluster-token={secrets.token_hex(16)}",
        *([f"--bump-revision={args.bump_revision}"] if args.bump_revision else []),
    )
    if (data_dir / "member").exists():
        os.close(datadir.lock(str(data_dir), args.timeout))  # another `kubectl apply` may have started its pod
    if data_dir.exists():
        old = data_dir.rename(data_dir.with_name(f"before-restore-{secrets.token_hex(4)}"))
        print(f"the old data is in {old}")
    (work / "data").rename(data_dir)
    sync_directory_tree(data_dir.parent)
    shutil.rmtree(work)


def parse_arguments(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--name", required=True, help="name of the release and its StatefulSet")
    parser.add_argument("--domain", required=True, help="DNS domain of the members' pods")
    parser.add_argument("--replicas", required=True, type=int, help="number of pods after this install or upgrade")
    parser.add_argument("--timeout", required=True, type=int, help="seconds to wait for the cluster")
    steps = parser.add_subparsers(dest="step", required=True)
    names = ("secrets", "claim", "start-restore", "restore", "init", "shrink", "settle", "apply", "test")
    step = {name: steps.add_parser(name) for name in names}
    for name in ("claim", "start-restore"):
        step[name].add_argument("--claim", required=True, type=json.loads, help="labels and spec of a claim, as JSON")
    step["start-restore"].add_argument("--request", required=True, help="hash that identifies the restore")
    step["start-restore"].add_argument("--again", action="store_true", help="run even if it has been done before")
    step["start-restore"].add_argument("--survivor", type=int, help="number of the pod whose data is restored")
    step["init"].add_argument("--once", action="store_true", help="the bootstrap record decides, not INIT_PERMITTED")
    step["secrets"].add_argument("--proxy-hosts", required=True, help="comma-separated names of the proxies' Service")
    step["secrets"].add_argument("--proxy-credentials", action="store_true", help="mark the proxies' certificate")
    step["settle"].add_argument("--enable-auth", action="store_true")
    step["apply"].add_argument("--flag", action="append", required=True, help="for `cluster apply`; repeatable")
    step["restore"].add_argument("--number", required=True, type=int, help="number of the pod whose volume is mounted")
    step["restore"].add_argument("--data-dir", required=True, type=Path)
    step["restore"].add_argument("--bump-revision", type=int, help="otherwise it derives from the clock")
    step["restore"].add_argument("--allow-incomplete", action="store_true", help="accept an export that lacks data")
    step["restore"].add_argument("--check-empty", action="store_true", help="only check that the volume has no data")
    source = step["restore"].add_mutually_exclusive_group(required=True)
    source.add_argument("--survivor", action="store_true", help="restore the data directory itself")
    source.add_argument("--snapshot", type=Path, help="a snapshot, or a directory of scheduled ones")
    source.add_argument("--export", action="append", help="a flag for `kvorumctl backup export`; repeatable")
    return parser.parse_args(arguments)


def _with_client[T](release: Release, timeout_s: float, action: Callable[[Client], T]) -> T:
    """Each attempt connects to the pods that stay, since the Service may lead to a member that is being removed."""
    ca, certificate, key = (os.environ[f"KVORUMCTL_{name}"] for name in ("CACERT", "CERT", "KEY"))
    urls = [release.url(number, 2379) for number in range(release.replicas)]

    def attempt() -> T:
        with Client(urls, tls=TLS(ca=ca, certificate=certificate, key=key), timeout=CALL_TIMEOUT_S) as client:
            return action(client)

    return retry(attempt, timeout_s)


def run_step(args: argparse.Namespace, run: Run = run_tool) -> None:
    release = Release(args.name, args.domain, args.replicas, os.environ.get("CHART_VALUES", ""))
    api = Kubernetes()
    record = Record(release, api)
    with_client = partial(_with_client, release, args.timeout)
    match args.step:
        case "secrets":
            write_secrets(
                release, api, args.proxy_hosts.split(","), time.time(), proxy_credentials=args.proxy_credentials
            )
        case "claim":
            provide_snapshot_claim(release, api, args.claim)
        case "start-restore":
            owner = {"name": os.environ["POD"], "uid": os.environ["POD_UID"]}
            job = Restore(release, api, args.timeout, args.claim, owner, args.survivor)
            job.run_once(args.request, again=args.again)
        case "restore" if args.check_empty:
            check_empty(f"data-{release.name}-{args.number}", args.data_dir)
        case "restore":
            restore(release, args, run)
        case "init":
            # It waits without a limit, because no sync repeats a failed Job that is not a hook.
            take = partial(take_permission, release, record)
            if _with_client(release, math.inf, take) if args.once else os.environ.get("INIT_PERMITTED"):
                run("kvorumctl", "cluster", "init", f"--wait={args.timeout}s")
            else:
                print("skipped: only the first install creates a cluster; if the members wait, see their log")
        case "shrink":
            if release.values_hash:
                protect_snapshot_claim(release, api)
                delete_outdated_jobs(release, api)
            if is_shrinking(release, api):
                with_client(lambda client: remove_surplus(release, client, run))
        case "settle":
            if release.values_hash:  # an operator may have created the cluster
                with_client(Client.members)
                record.add(CLUSTER)
            with_client(lambda client: settle(release, client, run, args.enable_auth))
        case "apply":
            with_client(partial(check_voters, release))  # `kubectl apply` does not wait for `settle`
            run("kvorumctl", "cluster", "apply", *args.flag)
        case "test":
            with_client(partial(check_voters, release))
            with_client(check_write)
            run("kvorumctl", "cluster", "status")


if __name__ == "__main__":
    # A container's first process ignores SIGTERM by default, and a restore must start the pods that it has stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("Error: the pod was stopped"))
    try:
        run_step(parse_arguments(sys.argv[1:]))
    except (Failed, BadSecret, datadir.DataDirError, OSError) as error:
        sys.exit(f"Error: {error}")
