"""Watches through a proxy whose member restarts."""

import pytest

from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import PutRequest, WatchRequest
from tests.calls import Api
from tests.servers import start_kvorum, start_proxy

pytestmark = [pytest.mark.live, pytest.mark.slow]

CREATE = WatchRequest(create_request={"key": b"k"})


def test_a_new_watch_does_not_inherit_a_position_from_before_a_restore() -> None:
    with start_kvorum() as member, start_proxy([member.address]) as proxy, Api(proxy.address) as api:
        for _ in range(10):
            api(PutRequest(key=b"k"))
        with api.watch() as old, api.watch() as new:
            old.send(CREATE)
            old.wait(len)
            member.kill()
            member.wipe()
            member.start()
            new.send(CREATE)
            assert old.wait_closed().code == new.wait_closed().code == Code.UNAVAILABLE
        with api.watch() as resumed:
            resumed.send(CREATE)
            resumed.wait(len)
            api(PutRequest(key=b"k"))
            assert resumed.wait(lambda replies: replies[-1].events)[0].kv.mod_revision == 2
