"""The byte-level reader of guarded puts agrees with protobuf."""

from random import Random
from unittest.mock import Mock

import pytest

from kvorum.errors import ApiError
from kvorum.node.apply.machine.auth.authorizer import Authorizer
from kvorum.node.check import check_txn
from kvorum.node.guarded_txn import parse_guarded_put
from kvorum.node.links.requests import Op
from kvorum.pb.auth_pb2 import Permission
from kvorum.pb.rpc_pb2 import TxnRequest
from tests.node.apply.machine.auth.harness import merged
from tests.node.transactions import guarded


def fields(random, key_bytes, value_bytes):
    revision, lease = (random.getrandbits(random.choice((0, 7, 14, 30, 63))) for _ in range(2))
    return random.randbytes(key_bytes), revision, random.randbytes(value_bytes), lease


def test_fast_parser_recognises_compare_and_put_txns():
    random = Random(1)
    for key_bytes in range(1, 114):
        for value_bytes in (1, 127, 128, 3000, 20_000):
            expected = fields(random, key_bytes, value_bytes)
            for else_get in (False, True):
                assert parse_guarded_put(guarded(*expected, else_get=else_get).SerializeToString()) == expected


@pytest.mark.slow
def test_fast_parser_accepts_only_valid_txns_and_agrees_with_protobuf():
    random = Random(2)
    recognised = 0
    for _ in range(30_000):
        sizes = random.choice((0, 1, 2, 3, 120, 121, 122, 130)), random.choice((0, 1, 3, 130))
        data = bytearray(guarded(*fields(random, *sizes), else_get=random.random() < 0.5).SerializeToString())
        at = random.randrange(len(data) + 1)
        data[at : at + random.choice((0, 1, 1, 1, 1000))] = random.randbytes(random.choice((0, 1, 1, 2)))
        if (found := parse_guarded_put(bytes(data))) is not None:
            recognised += 1
            parsed = TxnRequest.FromString(bytes(data))
            assert parsed == guarded(*found, else_get=bool(parsed.failure))
            check_txn(parsed, 1)
    assert recognised > 1000


def test_fast_parser_declines_negative_revision_or_lease():
    assert parse_guarded_put(guarded(b"k", -1, b"v").SerializeToString()) is None
    assert parse_guarded_put(guarded(b"k", 1, b"v", -7).SerializeToString()) is None


def test_guarded_put_requires_read_write_permission_and_lease_key_access():
    def check(permission, key=b"k", lease=0):
        permissions = merged([Permission(permType=permission, key=b"k")])
        authorizer = Authorizer(Mock(permissions_for=lambda _user: permissions), Mock(has_keys_within=lambda *_: False))
        authorizer.check(Op.TXN, b"user", guarded(key, 1, b"v", lease).SerializeToString())

    check("READWRITE")
    for denied in (("READ",), ("WRITE",), ("READWRITE", b"other"), ("READWRITE", b"k", 7)):
        with pytest.raises(ApiError, match="permission denied"):
            check(*denied)
