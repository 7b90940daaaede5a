"""The figures that the manual repeats agree with their origin."""

import re
import ssl

from kvorum.base.net import listeners
from kvorum.base.protocol import identities, keyspaces, limits, usage
from kvorum.base.protocol.released_names import MAX_RELEASED
from kvorum.base.runtime import memory
from kvorum.base.tenancy import tenant_settings
from kvorum.base.upstream import upstream
from kvorum.base.wire.admission import pacer
from kvorum.base.wire.admission.accounts import Ledger
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.transport import acceptor, linger
from kvorum.node import check
from kvorum.node.apply.machine import lessor, named, parking
from kvorum.node.apply.machine.auth import tokens
from kvorum.node.apply.reads import shared_lists
from kvorum.node.apply.v2 import accounts, listing, window
from kvorum.node.flags import build, checks
from kvorum.node.flags.table import FLAGS
from kvorum.node.front import proxies
from kvorum.node.front.auth import passwords
from kvorum.node.front.dispatch import lease_forwarding, proposals, reads, windows
from kvorum.node.front.services import snapshots
from kvorum.node.front.v2 import forms, watches
from kvorum.node.links import references, v2
from kvorum.proxy.cache import lists
from kvorum.proxy.forward import lock_limits, upstream_share
from kvorum.proxy.server import process
from kvorum.proxy.settings import namespaces_file
from kvorum.server import bodies
from kvorum.server.audit import records
from loadtest.speed.chart import BARS
from loadtest.speed.figures import SIZES, TABLES
from tests.docs.citations import ROOT

UNITS = {"": 1, "s": 1, "bytes": 1, "characters": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}

LIMITS = {
    "cluster: released names": MAX_RELEASED,
    "request: size of a write, `--max-request-bytes`": int(FLAGS["max-request-bytes"].default),
    "request: entries in each list of a transaction, `--max-txn-ops`": int(FLAGS["max-txn-ops"].default),
    "request: headers": ServerLimits.header_list_bytes,
    "request: lease TTL": lessor.MAX_TTL_S,
    "request: user name; role name in a named keyspace": limits.MAX_NAME_BYTES,
    "request: depth of `du`": usage.MAX_DEPTH,
    "request: separator of `du`": usage.MAX_SEPARATOR_BYTES,
    "request: new password": passwords.HASH_MAX_BYTES,
    "member, proxy: descriptors that clients cannot use, per front or worker": acceptor.RESERVED_FDS,
    "member, proxy: connections that wait to be accepted; `net.core.somaxconn` lowers it": listeners.BACKLOG,
    "member, proxy: key in an audit line": records.MAX_KEY_BYTES,
    "member, proxy: duration of a TLS handshake": acceptor.HANDSHAKE_TIMEOUT_S,
    "member, proxy: stall of a client within a large response": bodies.MAX_STALL_S,
    "member, proxy: stall of a client in the last output of a closing or timed-out connection": linger.STALL_S,
    "member: storage quota, `cluster update --quota` or `--quota-backend-bytes`": build.DEFAULT_QUOTA_BYTES,
    "member: writes in flight, per front": proposals.MAX_PROPOSALS,
    "member: reads in flight, per front": reads.MAX_READS,
    "member: snapshots in flight, per front": snapshots.MAX_SNAPSHOTS,
    "member: streams per connection; `--max-concurrent-streams` lowers it": ServerLimits.streams_hard_limit,
    "member: simple tokens of one tenant: a named keyspace, or a user of the default keyspace": (
        tokens.MAX_TENANT_TOKENS
    ),
    "member: simple tokens that the busiest tenants share": tokens.MAX_TOKENS,
    "member: logins that wait for a password check, per front and keyspace": passwords.MAX_WAITING,
    "member: lists that are retained for identical requests": shared_lists.MAX_LISTS,
    "member: open blob files, per front": references.MAX_OPEN_FILES,
    "member: front processes": build.FRONT_WORKERS_MAX,
    "member: election timeout": checks.ELECTION_TIMEOUT_MAX_MS / 1000,
    "cluster: learners, `--max-learners`": int(FLAGS["max-learners"].default),
    "member: parked requests of all keyspaces": parking.MAX_STORED_BYTES,
    "cluster: revoked certificates; revoked names, without those of tenants": identities.MAX_REVOKED,
    "member: proxy workers that report, per front": proxies.MAX_WORKERS,
    "cluster: named keyspaces": named.MAX_KEYSPACES,
    "keyspace: name": max(length for length in range(1000) if keyspaces.is_valid_name("a" * length)),
    "keyspace: common names; authorities": tenant_settings.MAX_IDENTITIES,
    "keyspace: common name or authority": tenant_settings.MAX_IDENTITY_BYTES,
    "keyspace: revoked certificates; revoked names": tenant_settings.MAX_REVOKED,
    "keyspace: key that a named keyspace writes": check.MAX_TENANT_KEY_BYTES,
    "keyspace: weight": tenant_settings.MAX_WEIGHT,
    "keyspace: users and roles": named.MAX_USERS_BYTES,
    "keyspace: snapshots in flight, per front": snapshots.MAX_PER_KEYSPACE,
    "keyspace: writes in flight, and reads in flight, per front, at weight 1": windows.WINDOW_CALLS,
    "keyspace: size of those writes, and of those reads, at weight 1": windows.WINDOW_BYTES,
    "keyspace: writes in flight, and reads in flight, per proxy worker": upstream_share.WINDOW_CALLS,
    "keyspace: size of those writes, and of those reads": upstream_share.WINDOW_BYTES,
    "keyspace: keep-alives in flight per front, and likewise TTL queries": lease_forwarding.MAX_REQUESTS // 2,
    "keyspace: connections, per proxy worker; at most half of its descriptors": process.MAX_TENANT_CONNECTIONS,
    "keyspace: waiting locks and campaigns, observers, snapshots and range streams, per proxy worker": (
        upstream_share.MAX_BLOCKING_STREAMS
    ),
    "proxy: size of the namespaces file": namespaces_file.MAX_FILE_BYTES,
    "proxy: tenants": namespaces_file.MAX_TENANTS,
    "proxy: clusters": namespaces_file.MAX_CLUSTERS,
    "proxy: namespace of a tenant": namespaces_file.MAX_NAMESPACE_BYTES,
    "proxy: response of a shared list": lists.MAX_RESPONSE_BYTES,
    "proxy: open lock attempts of a tenant, per worker, at the lowest": lock_limits.MIN_ATTEMPTS,
    "keyspace: lock attempts that are writing their keys, per front, at the lowest": pacer.MIN_WRITES,
    "proxy: retry timeout": upstream.RETRY_TIMEOUT_S,
    "v2: key": limits.MAX_PATH_BYTES,
    "v2: depth of a key": v2.MAX_DEPTH,
    "v2: fields of a form": forms.MAX_FIELDS,
    "v2: indexes in the watch history": window.WINDOW_INDEXES,
    "v2: size of the watch history": window.WINDOW_BYTES,
    "v2: waiting watches, per front": watches.MAX_WATCHES,
    "v2: JSON of a listing": listing.MAX_BYTES,
    "v2: users and roles": accounts.MAX_BYTES,
}


def first_table(page, heading):
    """The rows of the first table after a heading, without the header."""
    text = (ROOT / page).read_text().split(f"{heading}\n", 1)[1]
    lines = re.search(r"(^\|.*\n)+", text, re.MULTILINE)[0].splitlines()
    return [[cell.strip(" *") for cell in line.split("|")[1:-1]] for line in lines[2:]]


def quantity(text):
    number, _, unit = text.partition(" ")
    return float(number.replace(",", "")) * UNITS[unit]


def test_table_of_limits_matches_the_constants():
    rows = first_table("docs/limits.md", "# Limits")
    assert {f"{scope}: {subject}": quantity(limit) for scope, subject, limit, _ in rows} == LIMITS


def test_memory_page_matches_the_plans():
    page = "docs/operations/memory.md"
    minimum, with_two, full, *clients = (list(map(quantity, row[1:])) for row in first_table(page, "## Set the limit"))
    plans = (memory.member_plan, memory.proxy_plan)
    assert [minimum, with_two] == [[plan(count).min_bytes for plan in plans] for count in (1, 2)]
    assert full == [plan().full_bytes for plan in plans]
    for plan, count in zip(plans, clients[0 if ssl.OPENSSL_VERSION_INFO >= (3, 5) else 1], strict=True):
        assert 0.95 < count * acceptor.TLS_AGENT_BYTES / Ledger(plan().sizes(1 << 30)["clients"]).short_bytes < 1


def test_readme_chart_matches_the_speed_page():
    chart, page = ((ROOT / f"docs/speed.{suffix}").read_text() for suffix in ("svg", "md"))
    (release,) = re.findall(r">(kvorum [\d.]+) / etcd", chart)
    medians = re.findall(r">(\d+\.\d\d)<", chart.partition('id="matplotlib.axis_2"')[2])  # The x axis comes first.
    assert f"{release} from its archive" in page and "(docs/speed.svg)" in (ROOT / "README.md").read_text()
    labels = {(load, figure.name): figure.label for load, figures in TABLES.items() for figure in figures}
    for (load, name), median in zip(BARS.values(), medians, strict=True):
        rows = {
            row[0]: row[1:]
            for row in first_table("docs/speed.md", f"<!--speed:{'sizes' if load in SIZES else load}-->")
        }
        cell = rows[name][list(SIZES).index(load)] if load in SIZES else rows[labels[load, name]][-1]
        assert cell.strip("*").startswith(f"{median} ("), name
