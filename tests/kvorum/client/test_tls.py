"""Certificates that are renewed while a client uses them."""

import pytest

from kvorum import TLS, Client, Unavailable
from tests.kvorum.client.secure import secure_server
from tests.node.raft.peers.certificates import Authority, Files
from tests.servers import SUBJECT
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


def test_new_connections_use_renewed_certificate_files(tmp_path):
    """The member's CA changes too, so the old files no longer work."""
    folder = tmp_path / "used"
    folder.mkdir()
    ca, member, client_files = (
        folder / "ca",
        Files(folder / "m", folder / "m.key"),
        Files(folder / "c", folder / "c.key"),
    )
    file_sets = []
    for name in ("old", "new"):
        authority = Authority(tmp_path, name)
        file_sets.append((authority.file, authority.certificate("member"), authority.certificate("client")))

    def write(source, target):
        target.write_bytes(source.read_bytes())

    def renew(files):
        write(files[0], ca)
        for source, target in ((files[1], member), (files[2], client_files)):
            write(source.certificate, target.certificate)
            write(source.key, target.key)

    def assert_works(db):
        """Checks both call paths: the blocking fast path and the event loop."""
        assert db.get("a").text == "x"
        assert [item.text for item in db.scan(prefix="a")] == ["x"]

    renew(file_sets[0])
    with secure_server(SUBJECT, tmp_path, member, ca) as server:
        server.start()
        with Client(server.address, tls=TLS(ca, client_files.certificate, client_files.key), timeout=DEADLINE_S) as db:
            db.put("a", "x")
            assert_works(db)
            write(file_sets[1][2].certificate, client_files.certificate)  # without its key it is of no use yet
            server.restart()
            assert_works(db)
            renew(file_sets[1])
            server.restart()
            assert_works(db)
        authority, _, files = file_sets[0]
        old = TLS(authority, files.certificate, files.key)
        with Client(server.address, tls=old, timeout=1) as db, pytest.raises(Unavailable):
            db.get("a")
