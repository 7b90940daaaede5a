"""The parts of a front that keyspaces share."""

from types import SimpleNamespace

import pytest

from kvorum.base.protocol import keyspaces, methods
from kvorum.node.front.auth.passwords import HEAD, MAX_WAITING, PasswordQueue
from kvorum.pb.operator_pb2 import CreateRequest
from kvorum.pb.rpc_pb2 import RangeRequest
from tests.calls import OK, Api
from tests.node.front.auth.fakes import NO_THREAD
from tests.servers import start_kvorum_cluster

pytestmark = [pytest.mark.live, pytest.mark.slow]


def test_password_queue_is_fair_across_keyspaces():
    sent, results = [], []
    queue = PasswordQueue(4, SimpleNamespace(slots=1, send=sent.append))
    busy = queue.for_keyspace()
    for number in range(MAX_WAITING):
        busy.verify(str(number), b"", results.append)
    queue.verify("operator", b"", results.append)
    for is_right in (False, True):
        queue.on_result(HEAD.pack(HEAD.unpack_from(sent[-1])[0], is_right))
    queue.on_worker_failure(NO_THREAD)
    assert sent[1].endswith(b"operator") and results == [False, True, NO_THREAD]
    assert (busy.waiting, queue.waiting) == (MAX_WAITING - 2, 1)


def test_first_serializable_read_of_keyspace_needs_no_quorum():
    with start_kvorum_cluster(2) as cluster, Api(cluster.addresses[0]) as api:
        entry = api(CreateRequest(name="a", nonce=1, lineage=1)).entry
        cluster.members[1].kill()
        path = keyspaces.path_prefix(entry.id, entry.epoch) + methods.RANGE
        assert api.raw(path, RangeRequest(key=b"k", serializable=True).SerializeToString())[0] == OK
        cluster.members[0].kill()
