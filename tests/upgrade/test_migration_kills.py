"""A member that is killed again and again while it migrates its store loses nothing."""

import time
from contextlib import closing
from random import Random

import pytest

from kvorum.pb.rpc_pb2 import RangeRequest, TxnRequest
from loadtest.harness.launcher import Kind, Server, wait_until
from tests.calls import Api
from tests.kvorum.utl.commands import hash_kv
from tests.seeds import scaled, seed
from tests.upgrade.releases import WITH_AUTH, export_source_tree, use_source_tree
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

ROUNDS = scaled(3)
BATCHES = 10 * ROUNDS


def test_random_kills_during_store_migration_lose_no_data(tmp_path):
    run_seed = seed()
    print(f"--seed={run_seed}")
    random, expected = Random(run_seed), {}

    def write(api, batch):
        values = {b"%04d/%02d" % (batch, n): random.randbytes(random.choice((10, 3000))) for n in range(100)}
        api(TxnRequest(success=[{"request_put": {"key": key, "value": value}} for key, value in values.items()]))
        expected[batch] = values

    # Frequent flushes make the intermediate states durable.
    with closing(Server(Kind.KVORUM, tmp_path, {"snapshot-count": "1"})) as member:
        use_source_tree(member, export_source_tree(WITH_AUTH, tmp_path))
        member.start()
        with Api(member.address) as api:
            for batch in range(BATCHES):
                write(api, batch)
        use_source_tree(member, None)
        for round_ in range(ROUNDS):
            time.sleep(random.random() * round_ / ROUNDS)
            member.kill()
            member.start()
            with Api(member.address) as api:
                for batch in random.sample(range(BATCHES), random.randrange(10)):
                    write(api, batch)
        before = hash_kv(member.address)
        member.kill()
        member.start()
        wait_until(lambda: member.log_records("migrated the store"), "the migration", DEADLINE_S)
        assert hash_kv(member.address) == before
        with Api(member.address) as api:
            for batch, values in expected.items():
                found = api(RangeRequest(key=b"%04d/" % batch, range_end=b"%04d0" % batch)).kvs
                assert {kv.key: kv.value for kv in found} == values
