"""A tenant's usage is recounted after the member was down and its history was compacted."""

from functools import partial
from pathlib import Path

import pytest

from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from tests.calls import Api
from tests.servers import start_kvorum, start_proxy
from tests.waiting import wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

FILE = """
tenants:
  - {name: small, namespace: small/, default: true, limits: {keys: 3}}
"""


def test_key_count_recovers_after_member_restart_and_compaction(tmp_path: Path) -> None:
    path = tmp_path / "tenants.yaml"
    path.write_text(FILE)
    with (
        start_kvorum() as member,
        start_proxy([member.address], {"namespaces-file": str(path)}) as proxy,
        Api(proxy.address) as api,
    ):
        for key in (b"a", b"b"):
            api(PutRequest(key=key))
        member.kill()
        member.start()
        with Api(member.address) as direct:
            # Bypass the proxy, and compact the history that would reveal the changes.
            direct(DeleteRangeRequest(key=b"small/a"), wait_for_ready=True)
            direct(PutRequest(key=b"small/c"))
            revision = direct(PutRequest(key=b"small/d")).header.revision
            direct(CompactionRequest(revision=revision, physical=True))
            # A stale count would admit one key. Four never fit, and are rejected only after a refresh.
            too_many = TxnRequest(success=[{"request_put": {"key": key}} for key in (b"w", b"x", b"y", b"z")])
            wait_for(lambda: api.status(too_many).code == Code.RESOURCE_EXHAUSTED)
            wait_for(partial(is_over_limit, api, b"e"))
            api(PutRequest(key=b"b", value=b"an update"))
            direct(DeleteRangeRequest(key=b"small/d"))
            api(PutRequest(key=b"e"))
            assert is_over_limit(api, b"f")
            assert direct(RangeRequest(key=b"small/", range_end=b"small0", count_only=True)).count == 3


def is_over_limit(api: Api, key: bytes) -> bool:
    return api.status(PutRequest(key=key)).code == Code.RESOURCE_EXHAUSTED
