"""Creates and changes named keyspaces on real members."""

from kvorum.pb.operator_pb2 import CatalogEntry, ChangeRequest, CreateRequest, DescribeRequest
from kvorum.replication.catalog import CREATE
from loadtest.harness.launcher import Server


def create_keyspace(member: Server, name: str, **fields: object) -> CatalogEntry:
    with member.client() as db:
        return db.call(CREATE, CreateRequest(name=name, nonce=1, lineage=1, **fields), timeout=30).entry


def change(api, action, **fields):
    entry = api(DescribeRequest()).entry
    api(ChangeRequest(action=action, id=entry.id, version=entry.version, **fields))
