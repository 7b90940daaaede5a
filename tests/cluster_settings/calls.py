"""Calls that the tests of the cluster's settings share."""

from kvorum import EtcdError
from kvorum.pb.operator_pb2 import DescribeRequest
from tests.calls import Api
from tests.waiting import wait_for

VALUE = bytes(200_000)


def describe(member):
    with Api(member.address) as calls:
        return calls(DescribeRequest())


def fill_until_no_space(db):
    def is_rejected():
        try:
            db.put("k", VALUE)
        except EtcdError as error:
            assert "space exceeded" in error.message
            return True
        return False

    wait_for(is_rejected)
