"""Starts the member of a StatefulSet pod, which either bootstraps the cluster with the other pods or joins it.

    start_member.py --pod kvorum-1 --size 3 --host '{pod}.kvorum-peers' --data-dir /data [--founds] -- FLAGS…

The pod name must end in its ordinal. A pod with data starts normally. A pod without data queries the others. If they
are serving, it joins as the new member that the cluster expects, or replaces the member that lost its data, which it
removes first. If none is serving, it bootstraps a cluster with --founds, and otherwise waits.

Use --founds only until the cluster exists. After that, an empty pod that reaches no peer has lost its data while the
others are down, and must not vote without the writes that it has lost.

With authentication enabled, membership changes require root: set KVORUM_USER and KVORUM_PASSWORD.
"""

import argparse
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from kvorum import TLS, Client, EtcdError
from kvorum.client.values import Member

MEMBER_LIST_TIMEOUT_S: Final = 3.0

SERVER_ERROR_PREFIX: Final = "etcdserver: "
"""The prefix of a member's errors. Even a rejection or "no leader" proves that a cluster exists."""

RETRY_INTERVAL_S: Final = 2.0
CHANGE_TIMEOUT_S: Final = 60.0
"""How long a membership change is retried: the cluster must first be healthy for several seconds."""


class Pods(NamedTuple):
    """All pods of the StatefulSet, and this pod's name. URLs are keyed by pod."""

    own_name: str
    peer_urls: Mapping[str, str]
    client_urls: Mapping[str, str]


class InitialCluster(NamedTuple):
    state: str
    cluster: str


def bootstrap_config(pods: Pods) -> InitialCluster:
    return InitialCluster("new", ",".join(f"{pod}={url}" for pod, url in pods.peer_urls.items()))


def join_config(pods: Pods, members: Sequence[Member]) -> InitialCluster:
    """The configuration for joining `members`. Their names (pod names or ids) matter only for this start."""
    names = {url: pod for pod, url in pods.peer_urls.items()}
    listed = [(names.get(url, f"{member.id:x}"), url) for member in members for url in member.peer_urls]
    return InitialCluster("existing", ",".join(f"{name}={url}" for name, url in listed))


def register_member(pods: Pods, client: Client) -> InitialCluster:
    """Registers this pod as a member of the running cluster. Raises EtcdError."""
    url = pods.peer_urls[pods.own_name]
    members = client.members()
    own_member = next((member for member in members if url in member.peer_urls), None)
    if own_member is not None and own_member.client_urls:  # the member has run before, and has lost its data
        print(f"{pods.own_name} has lost its data: replacing member {own_member.id:x}", file=sys.stderr, flush=True)
        client.remove_member(own_member.id)
        own_member = None
    if own_member is None:
        client.add_member(url)
    return join_config(pods, client.members())


def choose_initial_cluster(
    pods: Pods, may_bootstrap: bool, connect: Callable[[Sequence[str]], Client], sleep: Callable[[float], None]
) -> InitialCluster:
    """Chooses how a pod without data starts, waiting for peers if necessary. Raises EtcdError if they reject it."""
    peer_endpoints = [url for pod, url in pods.client_urls.items() if pod != pods.own_name]
    if not peer_endpoints:
        return bootstrap_config(pods)
    rejections = 0
    while True:
        with connect(peer_endpoints) as client:
            try:
                client.members(timeout=MEMBER_LIST_TIMEOUT_S)
            except EtcdError as error:
                may_bootstrap = may_bootstrap and not error.message.startswith(SERVER_ERROR_PREFIX)
                if may_bootstrap:
                    return bootstrap_config(pods)
                print(
                    f"{pods.own_name} is waiting for peers, since bootstrap is disabled: {error}",
                    file=sys.stderr,
                    flush=True,
                )
            else:
                try:
                    return register_member(pods, client)
                except EtcdError as error:
                    rejections += 1
                    if rejections > CHANGE_TIMEOUT_S / RETRY_INTERVAL_S:
                        raise
                    print(f"{pods.own_name} cannot join yet: {error}", file=sys.stderr, flush=True)
        sleep(RETRY_INTERVAL_S)


def _connect(tls: TLS | None, urls: Sequence[str]) -> Client:
    user, password = (os.environ.get(f"KVORUM_{name}") for name in ("USER", "PASSWORD"))
    return Client(urls, tls=tls, user=user, password=password, timeout=10.0)


def _tls_files(folder: Path) -> TLS:
    return TLS(ca=folder / "ca.crt", certificate=folder / "tls.crt", key=folder / "tls.key")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pod", required=True, help="this pod's name, such as kvorum-1")
    parser.add_argument("--size", required=True, type=int, help="number of pods")
    parser.add_argument("--host", required=True, help="pod address template: {pod} is the name, {number} the ordinal")
    parser.add_argument("--data-dir", required=True, type=Path)
    parser.add_argument("--founds", action="store_true", help="allow bootstrapping a new cluster")
    parser.add_argument("--client-port", type=int, default=2379)
    parser.add_argument("--peer-port", type=int, default=2380)
    parser.add_argument("--tls", type=Path, help="folder with ca.crt, tls.crt and tls.key, for the client port")
    parser.add_argument("--peer-tls", type=Path, help="folder with the same files for the peer port (default: --tls)")
    parser.add_argument("flags", nargs="*", metavar="-- FLAG", help="additional member flags")
    args = parser.parse_args()
    if args.peer_tls and not args.tls:
        parser.error("--peer-tls requires --tls")

    stem, _, number = args.pod.rpartition("-")
    size = max(args.size, int(number) + 1)
    hosts = {f"{stem}-{ordinal}": args.host.format(pod=f"{stem}-{ordinal}", number=ordinal) for ordinal in range(size)}
    scheme = "https" if args.tls else "http"
    pods = Pods(
        args.pod,
        {pod: f"{scheme}://{host}:{args.peer_port}" for pod, host in hosts.items()},
        {pod: f"{scheme}://{host}:{args.client_port}" for pod, host in hosts.items()},
    )
    flags = [
        f"--name={args.pod}",
        f"--data-dir={args.data_dir}",
        f"--initial-advertise-peer-urls={pods.peer_urls[args.pod]}",
        f"--advertise-client-urls={pods.client_urls[args.pod]}",
    ]
    tls = None
    if args.tls:
        tls = _tls_files(args.tls)
        for prefix, files in (("--", tls), ("--peer-", _tls_files(args.peer_tls or args.tls))):
            flags += [
                f"{prefix}cert-file={files.certificate}",
                f"{prefix}key-file={files.key}",
                f"{prefix}trusted-ca-file={files.ca}",
            ]
    if not (args.data_dir / "member" / "identity").exists():
        try:
            start = choose_initial_cluster(pods, args.founds, partial(_connect, tls), time.sleep)
        except EtcdError as error:
            sys.exit(f"{args.pod} failed to join the cluster: {error}")
        flags += [f"--initial-cluster-state={start.state}", f"--initial-cluster={start.cluster}"]
    os.execv(sys.executable, [sys.executable, "-m", "kvorum", *flags, *args.flags])


if __name__ == "__main__":
    main()
