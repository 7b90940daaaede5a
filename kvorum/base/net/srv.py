"""Looks up DNS SRV records. dnspython is slow to load, so import this only where it is needed."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from dns.exception import DNSException
from dns.name import Name, from_text, root
from dns.rdtypes.IN.SRV import SRV
from dns.resolver import NXDOMAIN, NoAnswer, Resolver

from kvorum.base.net.resolver import ResolveFailed

LIFETIME_S = 5.0
"""The timeout for resolving one name, including retries."""

NAME_MAX_BYTES = 255
"""Includes the labels' length octets (RFC 1035, section 2.3.4)."""


class SrvRecord(NamedTuple):
    """One SRV record (RFC 2782): the lowest priority is to be used, by weight among equals."""

    target: str
    port: int
    priority: int
    weight: int


SrvLookup = Callable[[str], Sequence[SrvRecord]]
"""All records of a name; raises ResolveFailed."""


def client_srv_records(domain: str, suffix: str, lookup_srv: SrvLookup) -> list[tuple[str, SrvRecord]]:
    """(scheme, record) for a domain's client endpoints: first `_etcd-client-ssl._tcp` (TLS), then `_etcd-client._tcp`.
    --discovery-srv-name appends `suffix` to both names. Raises ResolveFailed if the domain has neither."""
    name_suffix = f"-{suffix}" if suffix else ""
    found: list[tuple[str, SrvRecord]] = []
    failures: list[str] = []
    for scheme, service in (("https", "etcd-client-ssl"), ("http", "etcd-client")):
        try:
            records = lookup_srv(f"_{service}{name_suffix}._tcp.{domain}")
        except ResolveFailed as error:
            failures.append(str(error))
            continue
        # The target "." marks the service as unavailable in this domain (RFC 2782).
        found += [(scheme, record) for record in records if record.target != "."]
    if len(failures) == 2:
        raise ResolveFailed(f"dns lookup errors: {' and '.join(failures)}")
    return found


def srv_records(name: str, resolver: Resolver | None = None) -> list[SrvRecord]:
    """All SRV records of a name, the most preferred first. Raises ResolveFailed.

    A name without a trailing dot, such as `etcd.default.svc` in Kubernetes, also uses the resolver's search list.
    """
    try:
        resolver = resolver or Resolver()
        names = _candidates(from_text(name, origin=None), resolver)
    except DNSException as error:
        raise ResolveFailed(f"lookup {name}: {error}") from None
    reason = "no such host"
    for candidate in names:
        try:
            response = resolver.resolve(candidate, "SRV", lifetime=LIFETIME_S)
        except NXDOMAIN, NoAnswer:
            reason = "no such host"
        except DNSException as error:
            reason = str(error)
        else:
            records = [record for record in response if isinstance(record, SRV)]
            records.sort(key=lambda record: (record.priority, -record.weight, record.target.to_text(), record.port))
            return [
                SrvRecord(record.target.to_text(), record.port, record.priority, record.weight) for record in records
            ]
    raise ResolveFailed(f"lookup {name}: {reason}")


def _candidates(name: Name, resolver: Resolver) -> list[Name]:
    """The absolute names to query, in order (resolv.conf(5), "search" and "ndots").

    The library's own search stops at the first name that exists without SRV records.
    """
    if name.is_absolute():
        return [name]
    suffixes = resolver.search or [resolver.domain]
    with_suffixes = [name + suffix for suffix in suffixes if suffix != root and _fits_name_limit(name, suffix)]
    dots = len(name) - 1
    absolute = name + root
    return (
        [absolute, *with_suffixes]
        if dots >= (1 if resolver.ndots is None else resolver.ndots)
        else [*with_suffixes, absolute]
    )


def _fits_name_limit(name: Name, suffix: Name) -> bool:
    return sum(len(label) + 1 for label in (*name.labels, *suffix.labels)) <= NAME_MAX_BYTES
