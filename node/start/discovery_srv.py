"""DNS discovery: finds a new cluster's members through SRV records (--discovery-srv; CL-14, RFC 2782).

`_etcd-server-ssl._tcp` lists https peer URLs and `_etcd-server._tcp` http ones. The records have no member names, so
each member uses its own name and numbers the others. Member IDs do not depend on names.
"""

from collections.abc import Callable, Mapping, Sequence

from kvorum.base.net.resolver import Resolve, ResolveFailed
from kvorum.base.net.urls import Url, quote
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.telemetry.log import Logger
from kvorum.node.initial_cluster import parse_initial_cluster

SrvLookup = Callable[[str], Sequence[tuple[str, int]]]
"""Target host and port of each SRV record of a name; raises ResolveFailed."""


def discover(
    name: str | None,
    domain: str,
    suffix: str,
    advertised: Sequence[Url],
    lookup_srv: SrvLookup,
    resolve: Resolve,
    log: Logger,
) -> dict[str, tuple[Url, ...]]:
    """Returns the initial cluster. The record whose address matches `advertised` gets `name`; a proxy has none.

    `suffix` is --discovery-srv-name. Raises StartFailed.
    """
    entries: list[str] = []
    failures: list[str] = []
    for scheme, service in (("https", "etcd-server-ssl"), ("http", "etcd-server")):
        if suffix:
            service += "-" + suffix
        try:
            new_entries = _entries_from_srv(name, scheme, f"_{service}._tcp.{domain}", advertised, lookup_srv, resolve)
        except ResolveFailed as error:
            failures.append(f"error querying DNS SRV records for _{service} {error}")
        else:
            entries += new_entries
    if failures:
        log.warn("failed to resolve during SRV discovery", discovery_srv=domain, error="; ".join(failures))
    log.info("got bootstrap from DNS for etcd-server", discovery_srv=domain, members=entries)
    if not entries and failures:
        raise StartFailed(f"error setting up initial cluster: {'; '.join(failures)}")
    members = parse_initial_cluster(",".join(entries)) if entries else {}
    if name is not None and name not in members:
        raise StartFailed(
            f"error setting up initial cluster: cannot find local etcd member {quote(name)} in SRV records"
        )
    return members


def reject_plain_peers(members: Mapping[str, Sequence[Url]]) -> None:
    """For a member that requires peer mTLS, which a forged record must not get around. Raises StartFailed."""
    for urls in members.values():
        for url in urls:
            if not url.is_secure:
                raise StartFailed(
                    f"DNS lists the peer {url}, which has no TLS although this member requires peer certificates: "
                    "delete that SRV record, or list the members in --initial-cluster"
                )


def _entries_from_srv(
    name: str | None, scheme: str, record: str, advertised: Sequence[Url], lookup_srv: SrvLookup, resolve: Resolve
) -> list[str]:
    """NAME=URL for each record. Unusable records are skipped if another is usable."""
    advertised_by_address = {(resolve(url.address[0]), url.address[1]): url for url in advertised if not url.is_unix}
    entries: list[str] = []
    failure: ResolveFailed | None = None
    unnamed = 0
    for target, port in lookup_srv(record):
        host = target.removesuffix(".")
        try:
            url = advertised_by_address.get((resolve(host), str(port)))
        except ResolveFailed as error:
            failure = error
            continue
        peer_url = f"{scheme}://{f'[{host}]' if ':' in host else host}:{port}"
        if url is None:
            entries.append(f"{unnamed}={peer_url}")
            unnamed += 1
        elif url.scheme == scheme:
            entries.append(f"{name}={peer_url}")
        else:
            failure = ResolveFailed(
                f"bootstrap at {peer_url} from DNS for {record.partition('.')[0][1:]} has scheme mismatch "
                f"with expected peer {url}"
            )
    if failure is not None and not entries:
        raise failure
    return entries
