"""The apply process names the keyspace and the kind of request of a long step."""

import pytest

from kvorum.node.links.requests import Op
from kvorum.pb import rpc_pb2 as rpc
from tests.long_steps import observed_steps
from tests.node.apply.keyspace_member import ALL
from tests.node.apply.parking.member import DELETE_ALL, PUT, ParkingMember, keyspace_at

CASES = {
    "put": ("put", lambda member, address: member.call(address, PUT)),
    "delete_range": ("begin_delete_range", lambda member, address: member.call(address, DELETE_ALL)),
    "range": ("begin_range", lambda member, address: member.query(address, Op.RANGE, ALL)),
    "long read": ("begin_hash_kv", lambda member, address: member.query(address, Op.HASH_KV, rpc.HashKVRequest())),
}


@pytest.mark.parametrize("kind", CASES)
def test_warning_names_the_keyspace_and_the_request(tmp_path, monkeypatch, kind):
    method, send = CASES[kind]
    member = ParkingMember(tmp_path)
    address = member.create("noisy")
    keyspace = keyspace_at(member, address)
    original = getattr(type(keyspace.store), method)

    def slowly(*args, **options):
        member.time += 0.2
        return original(*args, **options)

    monkeypatch.setattr(type(keyspace.store), method, slowly)
    keyspace.handlers[Op.PUT] = keyspace.store.put
    steps = observed_steps(monkeypatch)
    send(member, address)
    member.settle()
    steps.record(0.2)
    member.close()
    assert [(line["keyspace"], line["request"]) for line in steps.lines] == [("noisy", kind)]
