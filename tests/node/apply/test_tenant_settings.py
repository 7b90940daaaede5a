"""Identities and limits in the catalog: validation, uniqueness, and the pages that proxies poll."""

import pytest

from kvorum import errors
from kvorum.node.apply.machine import named
from kvorum.node.links.requests import ADDRESS, INTERNAL_USER, Op, pack_batch, pack_record
from kvorum.pb.operator_pb2 import Catalog, ChangeRequest, CreateRequest, Description, ListRequest
from tests.node.apply.entries import FRONT, INCARNATION, MEMBER, normal_entry
from tests.node.apply.keyspace_member import Member


@pytest.fixture
def member(tmp_path):
    member = Member(tmp_path)
    yield member
    member.shell.close()


def apply(member, op, body):
    batch = pack_batch(FRONT, MEMBER, INCARNATION, 1, [pack_record(op, body, INTERNAL_USER)])
    return member._response(member.shell.entries(normal_entry(batch, term=member.term)))


def provision(member, name, importing=False, **settings):
    """The address, or the error's text."""
    member.nonce += 1
    request = CreateRequest(name=name, nonce=member.nonce, lineage=1, importing=importing, settings=settings)
    outcome = apply(member, Op.KEYSPACE_PROVISION, request.SerializeToString())
    if isinstance(outcome, errors.Status):
        return outcome.message
    return ADDRESS.pack(Description.FromString(outcome).entry.id, 0)


def configure(member, address, **settings):
    """The error's text, if any."""
    entry = member.describe(address).entry
    request = ChangeRequest(action="UPDATE", id=entry.id, version=entry.version, settings=settings)
    outcome = apply(member, Op.KEYSPACE_CONFIGURE, ADDRESS.pack(entry.id, 0) + request.SerializeToString())
    return outcome.message if isinstance(outcome, errors.Status) else None


def listed(member, **fields):
    return Catalog.FromString(member.read(b"", Op.KEYSPACE_LIST, ListRequest(**fields)))


@pytest.mark.slow
def test_identity_belongs_to_one_name_until_its_last_copy_gives_it_up(member):
    taken = 'kvorum: keyspace "a" has the common name "cn"'
    first, other = provision(member, "a", common_names=["cn"]), provision(member, "b", authorities=["cn"])
    assert provision(member, "c", common_names=["cn"]) == configure(member, other, common_names=["cn"]) == taken
    member.change(first, "RETIRE")
    second = provision(member, "a", importing=True, common_names=["cn"])
    member.change(first, "DELETE")
    member.machine.commit()
    member.restart()
    assert configure(member, other, common_names=["cn"]) == taken
    assert configure(member, second, weight=2) is configure(member, other, common_names=["cn"]) is None


def test_host_conflicts_with_its_ports_but_ports_do_not_conflict(member):
    provision(member, "a", authorities=["lb:1", "host"])
    assert isinstance(provision(member, "b", authorities=["lb:2", "[::1]:2"]), bytes)
    for authority in ("lb", "lb:1", "host", "host:1"):
        assert (
            provision(member, "c", authorities=[authority]) == f'kvorum: keyspace "a" has the authority "{authority}"'
        )


def test_invalid_settings_change_nothing(member):
    address = provision(member, "a", weight=1000)
    before = listed(member).keyspaces
    for settings, error in [
        ({"weight": 1001}, "between 1 and 1000"),
        *(({"requests_per_second": rate}, "requests per second") for rate in (-1, float("nan"), float("inf"))),
        ({"watches": -1}, "negative"),
        *(({"common_names": [name]}, "1 to 255 bytes") for name in ("", "x" * 256, "a\nb")),
        ({"common_names": list(map(str, range(65)))}, "at most 64"),
        *(({"authorities": [name]}, "HOST:PORT") for name in ("A", "http://a", "a:0", "a:65536", "*.a", "a b")),
        ({"revoked_certificates": [{"digest": b"short", "serial_number": "1"}]}, "SHA-256"),
        ({"revoked_certificates": [{"digest": bytes(32), "serial_number": "1"}] * 257}, "at most 256"),
    ]:
        assert error in provision(member, "b", **settings) and error in configure(member, address, **settings)
    assert listed(member).keyspaces == before


def test_operations_of_earlier_releases_store_tenant_settings_unchecked(member):
    settings = {"common_names": ["cn"], "weight": 5000, "watches": -1}
    first, second = member.create("a", settings=settings), member.create("b")
    member.change(second, "UPDATE", settings=settings)
    assert member.describe(first).entry.settings == member.describe(second).entry.settings
    assert {keyspace.weight for keyspace in member.machine.keyspaces.named.values()} == {1000}
    member.change(first, "DELETE")
    assert 'keyspace "b" has' in provision(member, "c", common_names=["cn"])


@pytest.mark.slow
def test_page_ends_at_its_size_limit(member):
    for number in range(18):
        provision(member, f"k{number}", common_names=[f"{number}.{index}".ljust(255, "x") for index in range(64)])
    page = listed(member)
    rest = listed(member, after_id=page.keyspaces[-1].entry.id)
    assert page.more and page.ByteSize() < named.PAGE_BYTES + 20_000
    assert not rest.more and len(page.keyspaces) + len(rest.keyspaces) == 18


def test_poll_with_a_recent_digest_lists_only_changed_names(member):
    _, updated, deleted = (member.create(name) for name in "abc")
    digest = listed(member).digest
    configure(member, updated, weight=2)
    member.change(deleted, "DELETE")
    member.create("d")
    page = listed(member, known_digest=digest, changes_only=True)
    assert (page.changed_names, [item.entry.name for item in page.keyspaces]) == (list("bcd"), list("bd"))
    for page in (listed(member, known_digest=digest), listed(member, known_digest=1, changes_only=True)):
        assert not page.changed_names and len(page.keyspaces) == 3
