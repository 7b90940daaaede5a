"""The steps that the Jobs of the Helm chart in ops/helm/kvorum run.

    secrets   before an install or upgrade: creates the cluster secret once, and issues the clients' certificates
    restore   before an install: fills one member's volume from a backup, a snapshot or its own old data
    init      during the first install: creates the cluster
    shrink    before an upgrade or rollback: removes the members whose pods are about to stop
    settle    after any of these: waits until every pod is a voter, and enables authentication
    test      for `helm test`

Each step can be repeated. Root's certificate comes from kvorumctl's variables.
"""

import argparse
import base64
import json
import os
import re
import secrets
import shutil
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvorum import TLS, Client, EtcdError
from kvorum.base.net import cluster_secret
from kvorum.base.net.cluster_secret import BadSecret, ClusterSecret
from kvorum.client.values import Member
from kvorum.node import datadir
from kvorum.node.identity import read_identity
from kvorum.node.raft.wal.disk import sync_directory_tree

RETRY_S: Final = 1.0
CALL_TIMEOUT_S: Final = 5.0
API_FILES: Final = Path("/api")
SECRET_KEY: Final = "cluster.pem"

Run = Callable[..., None]
"""Runs kvorumctl or kvorumutl with the arguments that follow. Raises Failed."""


class Failed(Exception):
    """The step cannot complete, or not yet; the text says why."""


class Release(NamedTuple):
    """The StatefulSet, with the number of pods that it should have after this install or upgrade."""

    name: str
    domain: str
    replicas: int

    def url(self, number: int, port: int) -> str:
        return f"https://{self.name}-{number}.{self.domain}:{port}"

    def number_of(self, member: Member) -> int | None:
        """The number of the member's pod, or None for a member that runs elsewhere."""
        pattern = rf"https://{re.escape(self.name)}-(\d+)\.{re.escape(self.domain)}:2380"
        return next((int(match[1]) for url in member.peer_urls if (match := re.fullmatch(pattern, url))), None)


class Kubernetes:
    """The API of the pod's namespace. Its methods raise Failed and OSError."""

    def get(self, kind: str, name: str) -> Any:
        """The object, or None if it does not exist."""
        return self._request("GET", kind, f"/{name}")

    def write_secret(self, name: str, files: Mapping[str, str], *, replace: bool) -> None:
        secret = {"metadata": {"name": name}, "stringData": files}
        if not replace or self._request("PUT", "secrets", f"/{name}", secret) is None:
            self._request("POST", "secrets", "", secret)

    def _request(self, method: str, kind: str, suffix: str, body: object = None) -> Any:
        host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
        group = "apis/apps/v1" if kind == "statefulsets" else "api/v1"
        namespace, token = ((API_FILES / name).read_text() for name in ("namespace", "token"))
        request = urllib.request.Request(
            f"https://{f'[{host}]' if ':' in host else host}:{port}/{group}/namespaces/{namespace}/{kind}{suffix}",
            None if body is None else json.dumps(body).encode(),
            {"Authorization": f"Bearer {token}", "Content-Type": "application/json"},
            method=method,
        )
        context = ssl.create_default_context(cafile=API_FILES / "ca.crt")
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the CAs of older clusters lack extensions that this requires
        try:
            with urllib.request.urlopen(request, timeout=30, context=context) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            if error.code == 404 and method != "POST":
                return None
            raise Failed(f"{method} {kind}{suffix}: {error.read().decode(errors='replace')}") from None


def run_tool(tool: str, *arguments: str) -> None:
    command = [str(Path(sys.executable).with_name(tool)), *arguments]
    if code := subprocess.run(command, check=False).returncode:
        raise Failed(f"`{tool} {' '.join(arguments[:2])}` exited with {code}")


def retry(attempt: Callable[[], None], timeout_s: float) -> None:
    """Repeats `attempt` until it succeeds, and logs each new reason why it did not."""
    deadline, reported = time.monotonic() + timeout_s, ""
    while True:
        try:
            return attempt()
        except (Failed, EtcdError) as error:
            if time.monotonic() >= deadline:
                raise Failed(f"gave up after {timeout_s:.0f} s: {error}") from None
            if str(error) != reported:
                reported = str(error)
                print(f"waiting: {reported}")
        time.sleep(RETRY_S)


# certificates


def write_secrets(release: Release, api: Kubernetes, proxy_hosts: Sequence[str], now_s: float) -> None:
    """The certificates are issued every time, so an upgrade also completes a stage of the secret's rotation."""
    name = f"{release.name}-cluster"
    if (stored := api.get("secrets", name)) is not None:
        try:
            secret = ClusterSecret.parse(base64.b64decode(stored.get("data", {}).get(SECRET_KEY, "")))
        except BadSecret as error:
            raise Failed(f"cannot use {SECRET_KEY} in the Secret {name}: {error}") from None
    elif api.get("statefulsets", release.name) is not None:
        raise Failed(f"the Secret {name} is missing, and a new one would lock out every client: restore it")
    else:
        secret = ClusterSecret.create(now_s)
        api.write_secret(name, {SECRET_KEY: secret.encode()}, replace=False)
        print(f"created the Secret {name}")
    cas = secret.client_cas
    for role, common_name, hosts in (("admin", "root", ()), ("client", "client", ()), ("proxy", "", proxy_hosts)):
        # Nothing renews them between upgrades, so they last as long as their CA.
        pair = cluster_secret.issue(cas, common_name, hosts, now_s, cluster_secret.CA_VALIDITY_S)
        files = {"ca.crt": cluster_secret.ca_bundle(cas), "tls.crt": pair.certificate_pem, "tls.key": pair.key_pem}
        api.write_secret(f"{release.name}-{role}", files, replace=True)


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
        run("kvorumctl", "backup", "export", *args.export, str(source))
    print(f"restoring {source}")
    pod, url = f"{release.name}-{args.number}", release.url(args.number, 2380)
    run(
        *("kvorumutl", "snapshot", "restore", str(source), f"--data-dir={work / 'data'}", f"--name={pod}"),
        *(f"--initial-cluster={pod}={url}", f"--initial-advertise-peer-urls={url}"),
        f"--initial-cluster-token={secrets.token_hex(16)}",
        *(f"--bump-revision={args.bump_revision}", "--mark-compacted"),
    )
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
    step = {name: steps.add_parser(name) for name in ("secrets", "restore", "init", "shrink", "settle", "test")}
    step["secrets"].add_argument("--proxy-hosts", required=True, help="comma-separated names of the proxies' Service")
    step["settle"].add_argument("--enable-auth", action="store_true")
    step["restore"].add_argument("--number", required=True, type=int, help="number of the pod whose volume is mounted")
    step["restore"].add_argument("--data-dir", required=True, type=Path)
    step["restore"].add_argument("--bump-revision", required=True, type=int)
    source = step["restore"].add_mutually_exclusive_group(required=True)
    source.add_argument("--survivor", action="store_true", help="restore the data directory itself")
    source.add_argument("--snapshot", type=Path, help="a snapshot, or a directory of scheduled ones")
    source.add_argument("--export", action="append", help="a flag for `kvorumctl backup export`; repeatable")
    return parser.parse_args(arguments)


def _with_client(release: Release, timeout_s: float, action: Callable[[Client], None]) -> None:
    """Each attempt connects to the pods that stay, since the Service may lead to a member that is being removed."""
    ca, certificate, key = (os.environ[f"KVORUMCTL_{name}"] for name in ("CACERT", "CERT", "KEY"))
    urls = [release.url(number, 2379) for number in range(release.replicas)]

    def attempt() -> None:
        with Client(urls, tls=TLS(ca=ca, certificate=certificate, key=key), timeout=CALL_TIMEOUT_S) as client:
            action(client)

    retry(attempt, timeout_s)


def run_step(args: argparse.Namespace, run: Run = run_tool) -> None:
    release = Release(args.name, args.domain, args.replicas)
    with_client = partial(_with_client, release, args.timeout)
    match args.step:
        case "secrets":
            write_secrets(release, Kubernetes(), args.proxy_hosts.split(","), time.time())
        case "restore":
            restore(release, args, run)
        case "init" if os.environ.get("INIT_PERMITTED"):
            run("kvorumctl", "cluster", "init", f"--wait={args.timeout}s")
        case "init":
            print("skipped: only the first install creates a cluster")
        case "shrink" if is_shrinking(release, Kubernetes()):
            with_client(lambda client: remove_surplus(release, client, run))
        case "settle":
            with_client(lambda client: settle(release, client, run, args.enable_auth))
        case "test":
            with_client(partial(check_voters, release))
            with_client(check_write)
            run("kvorumctl", "cluster", "status")


if __name__ == "__main__":
    try:
        run_step(parse_arguments(sys.argv[1:]))
    except (Failed, BadSecret, datadir.DataDirError, OSError) as error:
        sys.exit(f"Error: {error}")
