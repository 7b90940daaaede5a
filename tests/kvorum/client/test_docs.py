"""Runs every example of docs/client.md unchanged, except for the server's address."""

import pytest

from loadtest.harness.launcher import running
from tests.kvorum.client.doc_examples import PAGE, examples
from tests.kvorum.client.secure import secure_server
from tests.node.raft.peers.certificates import Authority
from tests.servers import SUBJECT

pytestmark = pytest.mark.live


def run(codes, address):
    names = {}
    port = address.rpartition(":")[2]
    for code in codes:
        exec(compile(code.replace("2379", port), PAGE.name, "exec"), names)
    return names


@pytest.mark.smoke
def test_client_manual_examples_run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with running(SUBJECT) as server:
        names = run(examples(tls=False), server.address)
        names["db"].close()
        names["client"].close()
    assert tmp_path.joinpath("backup.db").stat().st_size % 512 == 32
    output = capsys.readouterr().out
    assert "put cfg/mode slow" in output
    assert "host-1, busy" in output


@pytest.mark.smoke
def test_client_manual_mtls_example_runs(tmp_path, monkeypatch, capsys):
    authority = Authority(tmp_path, "ca")
    member, client = authority.certificate("member"), authority.certificate("client")
    authority.file.rename(tmp_path / "ca.pem")
    client.certificate.rename(tmp_path / "client.pem")
    client.key.rename(tmp_path / "client.key")
    monkeypatch.chdir(tmp_path)
    with secure_server(SUBJECT, tmp_path, member, tmp_path / "ca.pem") as server:
        server.start()
        run(examples(tls=True), server.address)
    assert "Member(" in capsys.readouterr().out
