"""A snapshot taken under write load is consistent, and holds every write acknowledged before it."""

import threading
from pathlib import Path

import pytest

from kvorum.base.etcd_files.hashing import hash_kv
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.pb.rpc_pb2 import DeleteRangeRequest, HashKVRequest, PutRequest, RangeRequest, RequestOp, TxnRequest
from loadtest.harness.launcher import Kind, running, wait_until
from tests.calls import Api
from tests.kvorum.utl.commands import save

pytestmark = [pytest.mark.live, pytest.mark.slow]

WRITERS = 4


def test_snapshot_under_write_load_is_consistent_and_has_acknowledged_writes(tmp_path: Path) -> None:
    stop = threading.Event()

    def write(address: str, writer: int) -> None:
        with Api(address) as api:
            number = 0
            while not stop.is_set():
                number += 1
                pair = [
                    PutRequest(key=b"%d/%d/%s" % (writer, number % 50, half), value=bytes(500)) for half in (b"a", b"b")
                ]
                api(TxnRequest(success=[RequestOp(request_put=put) for put in pair]))
                if number % 7 == 0:
                    api(DeleteRangeRequest(key=b"%d/" % writer, range_end=b"%d/2" % writer))

    with running(Kind.KVORUM) as server, Api(server.address) as api:

        def revision() -> int:
            return api(RangeRequest(key=b"0")).header.revision

        writers = [threading.Thread(target=write, args=(server.address, writer)) for writer in range(WRITERS)]
        for thread in writers:
            thread.start()
        try:
            revisions = []
            for number in range(4):
                wait_until(lambda: revision() > max(revisions, default=1), "a write after the last snapshot")
                acknowledged = revision()
                with save(server.address, tmp_path / f"{number}.db").open("rb") as file:
                    found = hash_kv(BackupDatabase(file.fileno()))
                assert found.revision >= acknowledged
                reply = api(HashKVRequest(revision=found.revision))
                assert (found.hash, found.compacted_revision) == (reply.hash, reply.compact_revision)
                revisions.append(found.revision)
        finally:
            stop.set()
            for thread in writers:
                thread.join()
        assert sorted(set(revisions)) == revisions
