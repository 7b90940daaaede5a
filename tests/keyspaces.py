"""Creates and changes named keyspaces on real members."""

from kvorum.client.operator_api import CREATE
from kvorum.pb.operator_pb2 import CatalogEntry, ChangeRequest, CreateRequest, DescribeRequest
from loadtest.harness.launcher import Server, wait_until
from tests.waiting import DEADLINE_S


def create_keyspace(member: Server, name: str, **fields: object) -> CatalogEntry:
    with member.client() as db:
        return db.call(CREATE, CreateRequest(name=name, nonce=1, lineage=1, **fields), timeout=DEADLINE_S).entry


def change(api, action, **fields):
    entry = api(DescribeRequest()).entry
    api(ChangeRequest(action=action, id=entry.id, version=entry.version, **fields))


def wait_for_catalogs(proxy: Server, clusters: int) -> None:
    """A proxy starts to serve after 2 s, even if it does not know its tenants yet."""
    message = '"msg":"read the catalog of a cluster"'
    wait_until(
        lambda: len({line["cluster"] for line in proxy.log_records(message)}) >= clusters, "the catalogs", DEADLINE_S
    )
