"""DNS discovery: finds a new cluster's members through SRV records (--discovery-srv; CL-14, RFC 2782).

`_etcd-server-ssl._tcp` lists https peer URLs and `_etcd-server._tcp` http ones. The records have no member names, so
each member uses its own name and numbers the others. Member IDs do not depend on names.
"""

from collections.abc import Callable, Sequence

from kvorum.net.resolver import Resolve, ResolveFailed
from kvorum.node.initial_cluster import read_initial_cluster
from kvorum.runtime.exit import StartFailed
from kvorum.telemetry.log import Logger
from kvorum.urls import Url, quote

Services = Callable[[str], Sequence[tuple[str, int]]]
"""Target host and port of each SRV record of a name; raises ResolveFailed."""


def discover(
    name: str | None,
    domain: str,
    suffix: str,
    advertised: Sequence[Url],
    services: Services,
    resolve: Resolve,
    log: Logger,
) -> dict[str, tuple[Url, ...]]:
    """Returns the initial cluster. The record whose address matches `advertised` gets `name`; a proxy has none.

    `suffix` is --discovery-srv-name. Raises StartFailed.
    """
    listed: list[str] = []
    failures: list[str] = []
    for scheme, service in (("https", "etcd-server-ssl"), ("http", "etcd-server")):
        if suffix:
            service += "-" + suffix
        try:
            found = _listed(name, scheme, f"_{service}._tcp.{domain}", advertised, services, resolve)
        except ResolveFailed as error:
            failures.append(f"error querying DNS SRV records for _{service} {error}")
        else:
            listed += found
    if failures:
        log.warn("failed to resolve during SRV discovery", discovery_srv=domain, error="; ".join(failures))
    log.info("got bootstrap from DNS for etcd-server", discovery_srv=domain, members=listed)
    if not listed and failures:
        raise StartFailed(f"error setting up initial cluster: {'; '.join(failures)}")
    members = read_initial_cluster(",".join(listed)) if listed else {}
    if name is not None and name not in members:
        raise StartFailed(
            f"error setting up initial cluster: cannot find local etcd member {quote(name)} in SRV records"
        )
    return members


def _listed(
    name: str | None, scheme: str, record: str, advertised: Sequence[Url], services: Services, resolve: Resolve
) -> list[str]:
    """NAME=URL for each record. Unusable records are skipped if another is usable."""
    own = {(resolve(url.address[0]), url.address[1]): url for url in advertised if not url.is_unix}
    listed: list[str] = []
    failure: ResolveFailed | None = None
    unnamed = 0
    for target, port in services(record):
        host = target.removesuffix(".")
        try:
            url = own.get((resolve(host), str(port)))
        except ResolveFailed as error:
            failure = error
            continue
        place = f"{scheme}://{f'[{host}]' if ':' in host else host}:{port}"
        if url is None:
            listed.append(f"{unnamed}={place}")
            unnamed += 1
        elif url.scheme == scheme:
            listed.append(f"{name}={place}")
        else:
            failure = ResolveFailed(
                f"bootstrap at {place} from DNS for {record.partition('.')[0][1:]} has scheme mismatch "
                f"with expected peer {url}"
            )
    if failure is not None and not listed:
        raise failure
    return listed
