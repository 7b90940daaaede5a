"""Parses and validates the proxy's --namespaces-file, which defines each tenant's clients, keys and limits.

docs/prefix-tenants.md and docs/keyspace-routing.md describe the fields.
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from fractions import Fraction
from pathlib import Path
from typing import Any, Final

import yaml

from kvorum.base.net.urls import is_authority
from kvorum.base.protocol import keyspaces
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.telemetry.log_interface import Log
from kvorum.base.upstream.endpoints import Endpoint, parse_endpoint
from kvorum.base.wire.tls import UnusableFile
from kvorum.base.wire.tls.causes import CLIENT
from kvorum.base.wire.tls.checks import warn_if_unusable
from kvorum.base.yaml_loader import TabLoader
from kvorum.proxy.settings.config import UpstreamTls
from kvorum.proxy.settings.tls import upstream_context

MAX_FILE_BYTES: Final = 16 << 20
MAX_TENANTS: Final = 10_000
MAX_CLUSTERS: Final = 256
MAX_NAMESPACE_BYTES: Final = 1024

_SIZE: Final = re.compile(r"([0-9]{1,19}(?:\.[0-9]{1,9})?)\s*([a-z]+)")
_UNITS: Final = {"b": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("kmgt", 1)
    for suffix, base in (("b", 1000), ("ib", 1024), ("i", 1024))
}
"""A bare `64M` is rejected: it is decimal in Kubernetes but binary in systemd."""


class NamespacesFileError(StartFailed):
    """The namespaces file is invalid. The message names the file, line and field."""


@dataclass(frozen=True, slots=True)
class Limits:
    """A tenant's limits. None means unlimited."""

    requests_per_second: float | None = None
    watches: int | None = None
    """Concurrent watches."""
    keys: int | None = None
    bytes: int | None = None
    """Total size of keys (without the namespace) and values."""
    leases: int | None = None
    write_bytes_per_second: int | None = None
    read_bytes_per_second: int | None = None


NO_LIMITS: Final = Limits()
LIMIT_NAMES: Final = tuple(asdict(NO_LIMITS))


@dataclass(frozen=True, slots=True, kw_only=True)
class TenantEntry:
    name: str
    namespace: bytes = b""
    keyspace: str = ""
    """Exactly one of the two is set."""
    users: tuple[str, ...] = ()
    common_names: tuple[str, ...] = ()
    authorities: tuple[str, ...] = ()
    """Lower case. An authority without a port matches any port."""
    default: bool = False
    limits: Limits = NO_LIMITS


@dataclass(frozen=True, slots=True)
class Account:
    """An account of the proxy: the reader, which measures the storage of all namespaces, or an operator."""

    user: str
    password: str


@dataclass(frozen=True, slots=True)
class ClusterEntry:
    """A cluster that holds keyspaces. By default it uses the proxy's TLS flags and the file's operator."""

    name: str
    endpoints: tuple[Endpoint, ...]
    tls: UpstreamTls | None = None
    operator: Account | None = None


@dataclass(frozen=True, slots=True)
class NamespacesFile:
    tenants: tuple[TenantEntry, ...]
    reader: Account | None = None
    clusters: tuple[ClusterEntry, ...] = ()
    operator: Account | None = None

    def log_warnings(self, log: Log) -> None:
        """Logs unusable certificates, and doubtful identities, whose clients would get the default tenant's keys."""
        for tls in filter(None, (cluster.tls for cluster in self.clusters)):
            warn_if_unusable(log, CLIENT, tls.cert_file, tls.key_file, tls.ca_file)
        for tenant in self.tenants:
            for authority in itertools.filterfalse(is_authority, tenant.authorities):
                log.warn(
                    "a tenant's authority is not HOST or HOST:PORT, so its clients may get the default tenant",
                    tenant=tenant.name,
                    authority=authority,
                    remedy="list each host separately, without a scheme, path or wildcard",
                )
            for name in (*tenant.users, *tenant.common_names):
                if name != name.strip() or "," in name or name.startswith(("CN=", "/CN=")):
                    log.warn("a tenant's user or common name is matched literally", tenant=tenant.name, name=name)


def read_namespaces_file(path: str, *, requires_client_cert: bool, needs_tenants: bool = True) -> NamespacesFile:
    """Raises NamespacesFileError. `requires_client_cert` means that clients must present a certificate."""
    try:
        with Path(path).open("rb") as opened:
            text = opened.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise NamespacesFileError(f"{path}: {error.strerror}") from None
    if len(text) > MAX_FILE_BYTES:
        raise NamespacesFileError(f"{path}: larger than {MAX_FILE_BYTES} bytes")
    file = parse_namespaces_file(text, path, needs_tenants=needs_tenants)
    for index, tenant in enumerate(file.tenants):
        if tenant.common_names and not requires_client_cert:
            raise NamespacesFileError(f"{path}: tenants[{index}].common_names: needs --trusted-ca-file")
    for index, cluster in enumerate(file.clusters):
        if cluster.tls is not None:
            try:
                upstream_context(cluster.tls)
            except UnusableFile as error:
                raise NamespacesFileError(f"{path}: clusters[{index}].tls: {error}") from None
    return file


def parse_namespaces_file(text: str | bytes, path: str, *, needs_tenants: bool = True) -> NamespacesFile:
    """Parse and validate the file. `path` is used in errors. Raises NamespacesFileError."""
    try:
        root = yaml.compose(text, Loader=TabLoader)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        location = f"{path}:{mark.line + 1}" if mark is not None else path
        has_nbsp = "\xa0" in (text if isinstance(text, str) else text.decode(errors="replace"))
        hint = "; the file contains a no-break space (U+00A0)" if has_nbsp else ""
        raise NamespacesFileError(f"{location}: invalid YAML: {error.problem or error.context}{hint}") from None
    except (yaml.YAMLError, UnicodeDecodeError) as error:
        raise NamespacesFileError(f"{path}: invalid YAML: {str(error).splitlines()[0]}") from None
    except RecursionError:  # the parser overflows at a few hundred levels
        raise NamespacesFileError(f"{path}: invalid YAML: nested too deeply") from None
    if root is None:
        raise NamespacesFileError(f"{path}: the file is empty")
    return _FileParser(path).read(root, needs_tenants)


def _describe_node(node: yaml.Node) -> str:
    if isinstance(node, yaml.ScalarNode):
        return f'"{node.value}"' if len(node.value) <= 40 else f'"{node.value[:40]}…"'
    return "a list" if isinstance(node, yaml.SequenceNode) else "a mapping"


def _unquoted(node: yaml.Node) -> yaml.Node:
    """Converts a quoted number, as templates produce, to a number."""
    if isinstance(node, yaml.ScalarNode) and re.fullmatch(r"(0|[1-9][0-9]*)(\.[0-9]+)?", node.value):
        tag = "float" if "." in node.value else "int"
        return yaml.ScalarNode(f"tag:yaml.org,2002:{tag}", node.value, node.start_mark, node.end_mark)
    return node


class _FileParser:
    def __init__(self, path: str) -> None:
        self._path = path

    def read(self, root: yaml.Node, needs_tenants: bool) -> NamespacesFile:
        names = ("tenants", "reader", "operator", "clusters")
        fields = self._fields(root, "", required=names[:needs_tenants], optional=names[needs_tenants:])
        reader = self._account(fields.get("reader"), "reader")
        nodes = self._items(fields["tenants"], "tenants") if "tenants" in fields else []
        if needs_tenants and not nodes:
            raise self._error(fields["tenants"], "tenants", "has no tenant")
        if len(nodes) > MAX_TENANTS:
            raise self._error(fields["tenants"], "tenants", f"has {len(nodes)} tenants; the maximum is {MAX_TENANTS}")
        tenants = [self._tenant(node, f"tenants[{index}]") for index, node in enumerate(nodes)]
        self._check_unique(nodes, tenants)
        self._check_overlap(nodes, tenants)
        for index, tenant in enumerate(tenants):
            if tenant.default and tenant.keyspace and any(other.users for other in tenants):
                text = "a default keyspace tenant would get the clients of the tenants that are identified by users"
                raise self._error(nodes[index], f"tenants[{index}].default", text)
        clusters = self._clusters(fields["clusters"]) if "clusters" in fields else ()
        return NamespacesFile(tuple(tenants), reader, clusters, self._account(fields.get("operator"), "operator"))

    def _account(self, node: yaml.Node | None, location: str) -> Account | None:
        if node is None:
            return None
        fields = self._fields(node, location, required=("user", "password"))
        user = self._string(fields["user"], f"{location}.user")
        return Account(user, self._string(fields["password"], f"{location}.password", allow_empty=True))

    def _clusters(self, node: yaml.Node) -> tuple[ClusterEntry, ...]:
        items = self._items(node, "clusters")
        if not 1 <= len(items) <= MAX_CLUSTERS:
            raise self._error(node, "clusters", f"must have 1 to {MAX_CLUSTERS} clusters; omit it to use --endpoints")
        clusters: dict[str, ClusterEntry] = {}
        for index, item in enumerate(items):
            location = f"clusters[{index}]"
            fields = self._fields(item, location, required=("name", "endpoints"), optional=("tls", "operator"))
            name = self._string(fields["name"], f"{location}.name")
            if name in clusters:
                raise self._error(item, f"{location}.name", f'"{name}" is given twice')
            clusters[name] = ClusterEntry(
                name,
                self._endpoints(fields["endpoints"], f"{location}.endpoints"),
                self._tls(fields["tls"], f"{location}.tls") if "tls" in fields else None,
                self._account(fields.get("operator"), f"{location}.operator"),
            )
            entry = clusters[name]
            if entry.tls is not None and all(endpoint.secure is False for endpoint in entry.endpoints):
                raise self._error(fields["tls"], f"{location}.tls", "has no effect on http:// endpoints")
        return tuple(clusters.values())

    def _endpoints(self, node: yaml.Node, location: str) -> tuple[Endpoint, ...]:
        try:
            endpoints = [parse_endpoint(self._string(item, location)) for item in self._items(node, location)]
        except ValueError as error:
            raise self._error(node, location, str(error)) from None
        if not endpoints:
            raise self._error(node, location, "has no endpoint")
        return tuple(dict.fromkeys(endpoints))

    def _tls(self, node: yaml.Node, location: str) -> UpstreamTls:
        names, skip = ("cacert", "cert", "key"), "insecure_skip_tls_verify"
        fields = self._fields(node, location, optional=(*names, skip))
        ca, cert, key = (self._string(fields[name], f"{location}.{name}") if name in fields else "" for name in names)
        if bool(cert) != bool(key):
            raise self._error(node, location, "cert and key must be given together")
        skips = skip in fields and self._boolean(fields[skip], f"{location}.{skip}")
        if not (ca or cert or skips):
            raise self._error(
                node, location, "needs cacert or cert; for the system's CAs, use https:// endpoints instead"
            )
        return UpstreamTls(ca_file=ca, cert_file=cert, key_file=key, skip_verify=skips)

    def _keyspace(self, fields: dict[str, yaml.Node], location: str) -> str:
        name = self._string(fields["keyspace"], f"{location}.keyspace")
        if not keyspaces.is_valid_name(name):
            raise self._error(fields["keyspace"], f"{location}.keyspace", keyspaces.NAME_RULE)
        if "namespace" in fields:
            raise self._error(fields["namespace"], location, "set either namespace or keyspace, not both")
        if "users" in fields:
            text = "a keyspace has users of its own: identify the tenant by common_names, authorities or default"
            raise self._error(fields["users"], f"{location}.users", text)
        limits = (
            self._fields(fields["limits"], f"{location}.limits", optional=LIMIT_NAMES) if "limits" in fields else {}
        )
        for limit in ("keys", "bytes", "leases"):
            if limit in limits:
                text = f"the keyspace's quota limits keys, bytes and leases: kvorumctl keyspace update {name} --quota"
                raise self._error(limits[limit], f"{location}.limits.{limit}", text)
        return name

    def _tenant(self, node: yaml.Node, location: str) -> TenantEntry:
        lists = ("users", "common_names", "authorities")
        fields = self._fields(
            node, location, required=("name",), optional=("namespace", *lists, "default", "limits", "keyspace")
        )
        keyspace = self._keyspace(fields, location) if "keyspace" in fields else ""
        if not keyspace and "namespace" not in fields:
            raise self._error(node, location, 'the field "namespace" is missing; set it or "keyspace"')
        names = {
            name: tuple(
                self._string(item, f"{location}.{name}[{index}]")
                for index, item in enumerate(self._items(fields[name], f"{location}.{name}"))
            )
            for name in lists
            if name in fields
        }
        default = self._boolean(fields["default"], f"{location}.default") if "default" in fields else False
        if not default and not any(names.values()):
            raise self._error(
                node, location, "no client maps to this tenant: set users, common_names, authorities or default"
            )
        return TenantEntry(
            name=self._string(fields["name"], f"{location}.name"),
            keyspace=keyspace,
            namespace=b"" if keyspace else self._namespace(fields["namespace"], f"{location}.namespace"),
            users=names.get("users", ()),
            common_names=names.get("common_names", ()),
            authorities=tuple(authority.lower() for authority in names.get("authorities", ())),
            default=default,
            limits=self._limits(fields["limits"], f"{location}.limits") if "limits" in fields else NO_LIMITS,
        )

    def _limits(self, node: yaml.Node, location: str) -> Limits:
        readers: dict[str, Callable[[yaml.Node, str], Any]] = {
            "requests_per_second": self._rate,
            "bytes": self._size,
            "write_bytes_per_second": self._byte_rate,
            "read_bytes_per_second": self._byte_rate,
        }
        fields = self._fields(node, location, optional=LIMIT_NAMES)
        limits = {
            name: readers.get(name, self._count)(_unquoted(value), f"{location}.{name}")
            for name, value in fields.items()
        }
        return Limits(**limits)

    # Checks over all tenants.

    def _check_unique(self, nodes: list[yaml.Node], tenants: list[TenantEntry]) -> None:
        kinds: tuple[tuple[str, Callable[[TenantEntry], tuple[object, ...]]], ...] = (
            ("name", lambda tenant: (tenant.name,)),
            ("keyspace", lambda tenant: (tenant.keyspace,) if tenant.keyspace else ()),
            ("users", lambda tenant: tenant.users),
            ("common_names", lambda tenant: tenant.common_names),
            ("authorities", lambda tenant: tenant.authorities),
            ("default", lambda tenant: (True,) if tenant.default else ()),
        )
        for field, values in kinds:
            first: dict[object, int] = {}
            for index, tenant in enumerate(tenants):
                for value in values(tenant):
                    other = first.setdefault(value, index)
                    if other != index or values(tenant).count(value) > 1:
                        description = "the default" if field == "default" else f'"{value}"'
                        text = f"{description} is already {self._describe_tenant(tenants[other], other)}"
                        raise self._error(nodes[index], f"tenants[{index}].{field}", text)

    def _check_overlap(self, nodes: list[yaml.Node], tenants: list[TenantEntry]) -> None:
        prefixed = [index for index, tenant in enumerate(tenants) if tenant.namespace]
        order = sorted(prefixed, key=lambda index: tenants[index].namespace)
        for before, after in itertools.pairwise(order):
            # In sorted order, a prefix of any later namespace is also a prefix of the next one.
            if tenants[after].namespace.startswith(tenants[before].namespace):
                later, earlier = max(before, after), min(before, after)
                text = (
                    f"{tenants[later].namespace!r} overlaps the namespace {tenants[earlier].namespace!r} "
                    f"of {self._describe_tenant(tenants[earlier], earlier)}: none may be a prefix of another"
                )
                raise self._error(nodes[later], f"tenants[{later}].namespace", text)

    @staticmethod
    def _describe_tenant(tenant: TenantEntry, index: int) -> str:
        return f'tenants[{index}] "{tenant.name}"'

    # Values.

    def _error(self, node: yaml.Node, field: str, text: str) -> NamespacesFileError:
        return NamespacesFileError(f"{self._path}:{node.start_mark.line + 1}: {field + ': ' if field else ''}{text}")

    def _fields(
        self, node: yaml.Node, location: str, *, required: tuple[str, ...] = (), optional: tuple[str, ...] = ()
    ) -> dict[str, yaml.Node]:
        if not isinstance(node, yaml.MappingNode):
            raise self._error(node, location, f"must be a mapping, not {_describe_node(node)}")
        known = (*required, *optional)
        fields: dict[str, yaml.Node] = {}
        for key, value in node.value:
            name = key.value if isinstance(key, yaml.ScalarNode) else None
            if name not in known:
                description = _describe_node(key)
                raise self._error(key, location, f"unknown field {description}; expected one of {', '.join(known)}")
            if name in fields:
                raise self._error(key, location, f'the field "{name}" is given twice')
            fields[name] = value
        for name in required:
            if name not in fields:
                raise self._error(node, location, f'the field "{name}" is missing')
        return fields

    def _items(self, node: yaml.Node, location: str) -> list[yaml.Node]:
        if not isinstance(node, yaml.SequenceNode):
            raise self._error(node, location, f"must be a list, not {_describe_node(node)}")
        return list(node.value)

    def _scalars(self, node: yaml.Node, tags: tuple[str, ...]) -> Iterator[Any]:
        """Yields the scalar's value if it has one of these YAML tags."""
        if isinstance(node, yaml.ScalarNode) and node.tag.removeprefix("tag:yaml.org,2002:") in tags:
            loader = yaml.SafeLoader("")
            try:
                value = loader.construct_object(node)
                if isinstance(value, str):
                    value.encode()  # rejects unpaired surrogates
                yield value
            except yaml.YAMLError, ValueError:
                return
            finally:
                loader.dispose()

    def _string(self, node: yaml.Node, location: str, *, allow_empty: bool = False) -> str:
        for value in self._scalars(node, ("str",)):
            if value or allow_empty:
                return str(value)
            raise self._error(node, location, "must not be empty")
        raise self._error(node, location, f"must be a string, not {_describe_node(node)}; quote it to make it a string")

    def _namespace(self, node: yaml.Node, location: str) -> bytes:
        for value in self._scalars(node, ("str", "binary")):
            namespace = value.encode() if isinstance(value, str) else bytes(value)
            if not namespace:
                raise self._error(node, location, "must not be empty")
            if len(namespace) > MAX_NAMESPACE_BYTES:
                raise self._error(node, location, f"has {len(namespace)} bytes; the maximum is {MAX_NAMESPACE_BYTES}")
            return namespace
        raise self._error(node, location, f"must be a string, not {_describe_node(node)}; quote it to make it a string")

    def _boolean(self, node: yaml.Node, location: str) -> bool:
        for value in self._scalars(node, ("bool",)):
            return bool(value)
        raise self._error(node, location, f"must be true or false, not {_describe_node(node)}")

    def _count(self, node: yaml.Node, location: str) -> int:
        for value in self._scalars(node, ("int",)):
            if 0 <= value < 1 << 62:
                return int(value)
        raise self._error(node, location, f"must be a non-negative integer, not {_describe_node(node)}")

    def _size(self, node: yaml.Node, location: str) -> int:
        for text in self._scalars(node, ("str",)):
            match = _SIZE.fullmatch(text.strip().lower())
            if match is None or match[2] not in _UNITS:
                raise self._error(
                    node, location, f"must be a size such as 4096, 500kB or 64MiB, not {_describe_node(node)}"
                )
            size_bytes: int = math.ceil(Fraction(match[1]) * _UNITS[match[2]])
            if size_bytes >= 1 << 62:
                raise self._error(node, location, f"{_describe_node(node)} is too large")
            return size_bytes
        return self._count(node, location)

    def _byte_rate(self, node: yaml.Node, location: str) -> int:
        if size_bytes := self._size(node, location):
            return size_bytes
        raise self._error(node, location, "must be above 0; omit it for no limit")

    def _rate(self, node: yaml.Node, location: str) -> float:
        for value in self._scalars(node, ("int", "float")):
            if 0 < value <= 1e9 and math.isfinite(value):
                return float(value)
        raise self._error(node, location, f"must be a number above 0, not {_describe_node(node)}")
