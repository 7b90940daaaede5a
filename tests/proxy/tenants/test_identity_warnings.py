"""A tenant's identity that no client would present is quoted in a warning."""

import json
import os
import signal
from contextlib import closing

import pytest

from kvorum.base.cli.daemon import run
from kvorum.proxy.server.command import ROOT
from loadtest.harness.launcher import Kind
from loadtest.harness.proxies import Proxy
from tests.servers import start_in_process
from tests.waiting import wait_for

MISTAKES = [
    *("http://beta.example.com:2379", "*.example.com", "a, b", "a,b", "a b", " a", "a/", "a:", "a:99999", "a:http"),
    *(".example.com", "a..b", "user@a", "10.0.0.256:2379", "10.0.0.0/24", "::1", "[:::1]", "bücher.example", "${host}"),
]
AUTHORITIES = ["Beta.Example.com", "beta:2379", "a_b.example.", "10.0.0.1", "[::1]", "[fd00::1]:2379", "db.42"]


def write_file(tmp_path, **identities):
    (tmp_path / "file").write_text(json.dumps({"tenants": [{"name": "beta", "namespace": "b/", **identities}]}))
    return tmp_path / "file"


def test_validation_quotes_each_mistake_and_nothing_else(tmp_path, capfd):
    path = write_file(tmp_path, authorities=MISTAKES + AUTHORITIES, users=["ann", "ann, bob"])
    assert run(ROOT, ["start", "--validate-only", f"--namespaces-file={path}"], "proxy") == 0
    records = map(json.loads, capfd.readouterr().err.splitlines())
    assert [record.get("authority") or record["name"] for record in records] == [*MISTAKES, "ann, bob"]


@pytest.mark.slow
@pytest.mark.live
def test_proxy_warns_at_its_start_and_at_a_reload(tmp_path):
    flags = {"namespaces-file": str(write_file(tmp_path, authorities=["*.first"]))}
    with start_in_process() as member, closing(Proxy(Kind.KVORUM, tmp_path, [member.address], flags)) as proxy:
        proxy.start()
        assert '"*.first"' in proxy.log_path.read_text()
        write_file(tmp_path, authorities=["*.second"])
        os.kill(proxy.pid, signal.SIGHUP)
        wait_for(lambda: '"*.second"' in proxy.log_path.read_text())
