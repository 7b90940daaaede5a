"""Endpoints from the SRV records of a DNS domain (--discovery-srv; RFC 2782).

Records can be forged, certificates cannot: without --insecure-discovery those without TLS are left out. A public CA
certifies a forger's own host too, so without the operator's CA those outside the domain are left out as well.
"""

from __future__ import annotations

from kvorum.base.net.resolver import ResolveFailed
from kvorum.base.net.srv import SrvLookup, client_srv_records
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.telemetry.log_interface import Log
from kvorum.base.upstream.endpoints import Endpoint, parse_endpoint


def is_in_domain(url: str, domain: str) -> bool:
    """Whether the host of `SCHEME://HOST:PORT` is the domain or a name in it."""
    host = url.partition("://")[2].rpartition(":")[0]
    return f".{host.lower()}".endswith(f".{domain.lower().removesuffix('.')}")


def discover_endpoints(
    domain: str, suffix: str, insecure: bool, services: SrvLookup, log: Log, *, has_own_ca: bool = False
) -> tuple[Endpoint, ...]:
    """The domain's endpoints, the most preferred first. Raises StartFailed if there are none."""
    try:
        records = client_srv_records(domain, suffix, services)
    except ResolveFailed as error:
        raise StartFailed(str(error)) from None
    urls = [f"{scheme}://{record.target.removesuffix('.')}:{record.port}" for scheme, record in records]
    log.info("discovered cluster from SRV", srv_server=domain, endpoints=urls)
    if not insecure:
        without_tls = [url for url in urls if not url.startswith("https:")]
        if without_tls:
            log.warn("ignored endpoints without TLS; see --insecure-discovery", endpoints=without_tls)
        urls = [url for url in urls if url.startswith("https:")]
        foreign = [url for url in urls if not (has_own_ca or is_in_domain(url, domain))]
        if foreign:
            log.warn("ignored endpoints outside the domain; see --cacert", endpoints=foreign)
        urls = [url for url in urls if url not in foreign]
    if not urls:
        raise StartFailed("etcdclient: no available endpoints")
    return tuple(dict.fromkeys(parse_endpoint(url) for url in urls))
