"""Starts the member of a StatefulSet pod, which either bootstraps the cluster with the other pods or joins it.

The manifests and the chart use `kvorum --join` instead. This script serves StatefulSets from earlier manifests.

    start_member.py --pod kvorum-1 --size 3 --host '{pod}.kvorum-peers' --data-dir /data [--founds] -- FLAGS…

The pod name must end in its ordinal. A pod with data starts normally. A pod without data queries the others. If they
are serving, it joins as the new member that the cluster expects, or replaces the member that lost its data, which it
removes first. If none is serving, it bootstraps a cluster with --founds, and otherwise waits.

A pod joins as a learner, which does not count towards the quorum, so a pod that fails to start cannot stop the cluster.
A helper process promotes it once it has caught up.

Use --founds only until the cluster exists. After that, an empty pod that reaches no peer has lost its data while the
others are down, and must not vote without the writes that it has lost. --size 1 implies --founds, so raise the size
once such a cluster has grown.

With authentication enabled, membership changes require root: set KVORUMCTL_USER=root:PASSWORD, or KVORUM_USER and
KVORUM_PASSWORD.
"""

import argparse
import http.client
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

from kvorum import TLS, AuthError, Client, EtcdError, errors
from kvorum.base.net.http import Connection
from kvorum.base.net.urls import parse_url
from kvorum.base.runtime.signals import ignore_hangup
from kvorum.base.runtime.spawn import STOP_SIGNALS
from kvorum.base.wire.tls import client_context
from kvorum.client.values import Member
from kvorum.node.datadir import DataDirError
from kvorum.node.identity import MemberIdentity, read_identity
from kvorum.node.start.remote_cluster import read_members

MEMBER_LIST_TIMEOUT_S: Final = 3.0

SERVER_ERROR_PREFIX: Final = "etcdserver: "
"""The prefix of a member's errors. Even a rejection or "no leader" proves that a cluster exists."""

RETRY_INTERVAL_S: Final = 2.0
CHANGE_TIMEOUT_S: Final = 60.0
"""How long a membership change is retried: the cluster must first be healthy for several seconds."""

LEARNER_TIMEOUT_S: Final = 30.0
"""How long a pod waits for another learner's promotion. That learner may be permanent, or its pod deleted."""

MIN_PODS_QUERIED: Final = 3
"""A cluster that began with --size 1 may have grown, so its first pod also looks for the next two."""


class Pods(NamedTuple):
    """All pods of the StatefulSet, and this pod's name. URLs are keyed by pod.

    `client_urls` may also name pods that would be there if the cluster had grown. `later_peer_urls` are theirs.
    """

    own_name: str
    peer_urls: Mapping[str, str]
    client_urls: Mapping[str, str]
    later_peer_urls: Sequence[str] = ()


class InitialCluster(NamedTuple):
    state: str
    cluster: str


LocalMembers = Callable[[str], Sequence[Member]]
"""The member list at a peer URL, which needs neither a quorum nor a login. It is empty if nothing responds."""


def _log(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def bootstrap_config(pods: Pods) -> InitialCluster:
    return InitialCluster("new", ",".join(f"{pod}={url}" for pod, url in pods.peer_urls.items()))


def join_config(pods: Pods, members: Sequence[Member]) -> InitialCluster:
    """The configuration for joining `members`. Their names (pod names or ids) matter only for this start."""
    names = {url: pod for pod, url in pods.peer_urls.items()}
    listed = [(names.get(url, f"{member.id:x}"), url) for member in members for url in member.peer_urls]
    return InitialCluster("existing", ",".join(f"{name}={url}" for name, url in listed))


def register_member(pods: Pods, client: Client, waited_s: float = 0.0) -> InitialCluster:
    """Registers this pod as a member of the running cluster. Raises EtcdError."""
    url = pods.peer_urls[pods.own_name]
    members = client.members()
    own_member = next((member for member in members if url in member.peer_urls), None)
    if own_member is not None and own_member.client_urls:  # the member has run before, and has lost its data
        _log(f"{pods.own_name} has lost its data: replacing member {own_member.id:x}")
        client.remove_member(own_member.id)
        own_member = None
    if own_member is None:
        try:
            client.add_member(url, learner=True)
        except EtcdError as error:
            if error.message != errors.TOO_MANY_LEARNERS.message or not _may_join_as_voter(client.members(), waited_s):
                raise
            client.add_member(url)
    return join_config(pods, client.members())


def _may_join_as_voter(members: Sequence[Member], waited_s: float) -> bool:
    """For a cluster that accepts no further learner. Two or more voters keep their quorum if this pod fails."""
    voters = sum(not member.learner for member in members)
    allows_no_learners = voters == len(members)  # --max-learners=0
    return allows_no_learners or (voters >= 2 and waited_s >= LEARNER_TIMEOUT_S)


def find_waiting_cluster(pods: Pods, local_members: LocalMembers) -> InitialCluster | None:
    """The cluster of two voters that has no quorum until this pod starts, because it was added as a voter.

    The other member's list is current: with two voters, this one cannot have joined without the other's knowledge.
    """
    own_url = pods.peer_urls[pods.own_name]
    for url in pods.peer_urls.values():
        members = local_members(url) if url != own_url else ()
        has_started = {own_url in member.peer_urls: bool(member.client_urls) for member in members}
        if len(members) == 2 and has_started == {True: False, False: True}:
            return join_config(pods, members)
    return None


def choose_initial_cluster(
    pods: Pods,
    may_bootstrap: bool,
    connect: Callable[[Sequence[str]], Client],
    sleep: Callable[[float], None],
    local_members: LocalMembers = lambda _url: (),
) -> InitialCluster:
    """Chooses how a pod without data starts, waiting for peers if necessary. Raises EtcdError if they reject it."""
    peer_endpoints = [url for pod, url in pods.client_urls.items() if pod != pods.own_name]
    if not peer_endpoints:
        return bootstrap_config(pods)
    rejections = 0
    while True:
        with connect(peer_endpoints) as client:
            is_serving = False
            try:
                client.members(timeout=MEMBER_LIST_TIMEOUT_S)
                is_serving, may_bootstrap = True, False
                return register_member(pods, client, rejections * RETRY_INTERVAL_S)
            except EtcdError as error:
                if (waiting := find_waiting_cluster(pods, local_members)) is not None:
                    return waiting
                may_bootstrap = (
                    may_bootstrap
                    and not error.message.startswith(SERVER_ERROR_PREFIX)
                    # Without a quorum, a later pod may respond only on its peer port.
                    and not any(map(local_members, pods.later_peer_urls))
                )
                if may_bootstrap:
                    return bootstrap_config(pods)
                if is_serving or isinstance(error, AuthError):
                    rejections += 1
                    if rejections > CHANGE_TIMEOUT_S / RETRY_INTERVAL_S:
                        raise  # the restarted container gets the current password
                    _log(f"{pods.own_name} cannot join yet: {_describe(error)}")
                else:
                    _log(f"{pods.own_name} is waiting for peers, since bootstrap is disabled: {error}")
        sleep(RETRY_INTERVAL_S)


def promote_when_ready(
    pods: Pods,
    identity: Callable[[], MemberIdentity | None],
    connect: Callable[[Sequence[str]], Client],
    sleep: Callable[[float], None],
    local_members: LocalMembers,
) -> None:
    """Returns once this pod's member is a voter. It runs at every start, since a pod may restart as a learner."""
    while (own := identity()) is None:
        sleep(RETRY_INTERVAL_S / 4)
    while not own.bootstrapped:
        members = local_members(pods.peer_urls[pods.own_name])
        # The member's own list is current only once it has applied the entry that publishes its client URLs.
        member = next((member for member in members if member.id == own.member_id and member.client_urls), None)
        if member is not None:
            if not member.learner:
                return
            try:
                with connect([url for other in members if not other.learner for url in other.client_urls]) as client:
                    client.promote_member(member.id)
            except EtcdError as error:
                _log(f"{pods.own_name} is still a learner: {_describe(error)}")
            else:
                _log(f"{pods.own_name} is now a voter")
                return
        sleep(RETRY_INTERVAL_S)


def _describe(error: EtcdError) -> str:
    hint = "; KVORUMCTL_USER must be root:PASSWORD, which the manifest reads from the Secret kvorum-root"
    return f"{error}{hint * isinstance(error, AuthError)}"


def login_of(environ: Mapping[str, str]) -> tuple[str | None, str | None]:
    for prefix in ("KVORUM_", "KVORUMCTL_", "ETCDCTL_"):
        if user := environ.get(f"{prefix}USER"):
            if password := environ.get(f"{prefix}PASSWORD"):
                return user, password
            user, _, password = user.partition(":")
            return user, password
    return None, None


def _connect(tls: TLS | None, urls: Sequence[str]) -> Client:
    user, password = login_of(os.environ)
    return Client(urls, tls=tls, user=user, password=password, timeout=10.0)


def _local_members(tls: TLS | None, url: str) -> Sequence[Member]:
    host, port = parse_url(url).address
    try:
        context = tls and client_context(ca=tls.ca, certificate=tls.certificate, key=tls.key, alpn=["http/1.1"])
        connection = Connection((host, int(port)), MEMBER_LIST_TIMEOUT_S, context)
        with connection.deadline(MEMBER_LIST_TIMEOUT_S):
            return [Member(*member) for member in read_members(connection.get("/members")[1])]
    except (OSError, ValueError, http.client.HTTPException):
        return ()


def _run_promoter(
    pods: Pods, data_dir: Path, connect: Callable[[Sequence[str]], Client], local_members: LocalMembers, parent: int
) -> NoReturn:
    """The helper process. It exits with its parent, which has meanwhile become the member."""

    def sleep(seconds: float) -> None:
        time.sleep(seconds)
        if os.getppid() != parent:
            os._exit(0)

    try:
        promote_when_ready(pods, partial(read_identity, str(data_dir)), connect, sleep, local_members)
    except Exception:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def _has_bootstrapped(data_dir: Path) -> bool:
    try:
        identity = read_identity(str(data_dir))
    except DataDirError as error:
        sys.exit(str(error))
    return identity is not None and identity.bootstrapped


def _tls_files(folder: Path) -> TLS:
    return TLS(ca=folder / "ca.crt", certificate=folder / "tls.crt", key=folder / "tls.key")


def main() -> None:
    ignore_hangup()
    for stop_signal in STOP_SIGNALS:  # the first process of a container gets only the signals that it handles
        signal.signal(stop_signal, lambda *_: os._exit(0))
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
    names = [f"{stem}-{ordinal}" for ordinal in range(max(size, MIN_PODS_QUERIED))]
    hosts = {pod: args.host.format(pod=pod, number=ordinal) for ordinal, pod in enumerate(names)}
    if len(set(hosts.values())) == 1:  # --host is a fixed address
        hosts = {pod: hosts[pod] for pod in names[:size]}
    may_bootstrap = (args.founds or size == 1) and int(number) < args.size
    scheme = "https" if args.tls else "http"
    peer_urls = [(pod, f"{scheme}://{host}:{args.peer_port}") for pod, host in hosts.items()]
    pods = Pods(
        args.pod,
        dict(peer_urls[:size]),
        {pod: f"{scheme}://{host}:{args.client_port}" for pod, host in hosts.items()},
        [url for _, url in peer_urls[size:]],
    )
    flags = [
        f"--name={args.pod}",
        f"--data-dir={args.data_dir}",
        f"--initial-advertise-peer-urls={pods.peer_urls[args.pod]}",
        f"--advertise-client-urls={pods.client_urls[args.pod]}",
    ]
    tls = peer_tls = None
    if args.tls:
        tls, peer_tls = _tls_files(args.tls), _tls_files(args.peer_tls or args.tls)
        for prefix, files in (("--", tls), ("--peer-", peer_tls)):
            flags += [
                f"{prefix}cert-file={files.certificate}",
                f"{prefix}key-file={files.key}",
                f"{prefix}trusted-ca-file={files.ca}",
            ]
    connect, local_members = partial(_connect, tls), partial(_local_members, peer_tls)
    parent = os.getpid()
    if not _has_bootstrapped(args.data_dir) and os.fork() == 0:  # before the client starts its threads
        _run_promoter(pods, args.data_dir, connect, local_members, parent)
    if not (args.data_dir / "member" / "identity").exists():
        try:
            start = choose_initial_cluster(pods, may_bootstrap, connect, time.sleep, local_members)
        except EtcdError as error:
            sys.exit(f"{args.pod} failed to join the cluster: {_describe(error)}")
        flags += [f"--initial-cluster-state={start.state}", f"--initial-cluster={start.cluster}"]
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)  # the member unblocks them once it can handle them
    os.execv(sys.executable, [sys.executable, "-m", "kvorum", *flags, *args.flags])


if __name__ == "__main__":
    main()
