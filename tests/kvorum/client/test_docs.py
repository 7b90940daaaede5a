"""Every example of docs/client.md, run as it stands there but for the server's address."""

import re
from pathlib import Path

from loadtest.harness.launcher import running
from tests.kvorum.client.secure import secure_server
from tests.node.raft.peers.certificates import Authority
from tests.servers import SUBJECT

PAGE = Path(__file__).parents[3] / "docs" / "client.md"
EXAMPLE = re.compile(r"^```python( title=.mTLS.)?\n(.*?)^```", re.MULTILINE | re.DOTALL)


def examples(tls):
    """The code, on the lines where it stands."""
    text = PAGE.read_text()
    for found in EXAMPLE.finditer(text):
        if bool(found[1]) is tls:
            yield "\n" * text.count("\n", 0, found.start(2)) + found[2]


def run(codes, address):
    names = {}
    port = address.rpartition(":")[2]
    for code in codes:
        exec(compile(code.replace("2379", port), PAGE.name, "exec"), names)
    return names


def test_examples(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with running(SUBJECT) as server:
        names = run(examples(tls=False), server.address)
        names["db"].close()
        names["client"].close()
    assert tmp_path.joinpath("backup.db").stat().st_size % 512 == 32
    said = capsys.readouterr().out
    assert "put cfg/mode slow" in said
    assert "host-1, busy" in said


def test_the_example_with_tls(tmp_path, monkeypatch, capsys):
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
