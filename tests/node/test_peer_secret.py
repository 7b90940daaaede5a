"""--peer-secret: the files that a member issues in each step, and which members accept each other."""

import ssl
import time
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvorum.base.net.cluster_secret import ClusterSecret, member_files
from kvorum.base.protocol.admission import Admission
from kvorum.base.wire.tls import UnusableFile
from kvorum.node import secret_certificates, tls
from kvorum.node.datadir import DataDirError
from kvorum.node.flags import Exit, parse
from kvorum.node.join.trust import admission_with_auth
from kvorum.node.secret_certificates import SecretCertificates
from ops.certificates import CertificateSpec, Validity, ensure_certificates

SECRET = ClusterSecret.create(time.time())


class Site:
    def __init__(self, directory):
        self.directory = directory
        ensure_certificates(directory, [CertificateSpec("m", ("a",))], Validity(datetime.now(UTC), 2, 1))
        (directory / "peers.pem").write_text(SECRET.encode())

    def config(self, step, *flags, name=None):
        return self.parse(step, *flags, name=name).config

    def parse(self, step, *flags, name=None):
        """The settings of a member after this step of the procedure; 0 is before the first."""
        files = self.directory
        data_dir = files / (name or f"step{step}")
        data_dir.mkdir(exist_ok=True)
        settings = [f"--cert-file={files}/m.pem", f"--key-file={files}/m.key", f"--trusted-ca-file={files}/ca.pem"]
        if step >= 1:
            settings.append(f"--peer-secret={files}/peers.pem")
        if step < 2:
            settings += [f"--peer-cert-file={files}/m.pem", f"--peer-key-file={files}/m.key"]
        if step < 3:
            settings.append(f"--peer-trusted-ca-file={files}/ca.pem")
        arguments = ["kvorum", f"--data-dir={data_dir}", "--address=a", "--join=a", *settings, *flags]
        return parse(arguments, {}, Path.read_bytes)

    def start(self, step, *flags, name=None):
        config = self.config(step, *flags, name=name)
        if step:
            SecretCertificates(config, Mock(), issue=member_files).prepare()
        return config


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def connects(client, server):
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialing = tls.client_context(client.peer_tls).wrap_bio(to_client, to_server, server_hostname="a")
    accepting = tls.server_context(server.peer_tls).wrap_bio(to_server, to_client, server_side=True)
    try:
        for end in (dialing, accepting) * 3:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    except ssl.SSLError:
        return False
    return bool(accepting.getpeercert())


@pytest.mark.parametrize("flags", [(), ("--peer-cert-allowed-cn=m",), ("--peer-cert-allowed-hostname=a",)])
def test_only_members_at_neighbouring_steps_accept_each_other(site, flags):
    members = [site.start(step, *flags) for step in range(4)]
    for first in range(4):
        for second in range(4):
            assert connects(members[first], members[second]) == (abs(first - second) <= 1), (first, second)


def test_member_admits_others_automatically_only_after_the_last_step_and_keeps_its_client_files(site):
    found = []
    for step in (0, 1, 2, 3, 2):
        config = site.start(step, name="same")
        assert config.client_tls == site.config(0).client_tls
        assert config.peer_tls.skip_client_san_verification == (step == 3)
        found.append(admission_with_auth(config))
    assert found == [*[Admission.SHARED_CA] * 3, Admission.AUTOMATIC, Admission.SHARED_CA]
    assert not (site.directory / "same/fixtures/secret/client.pem").exists()


def test_member_on_a_full_disk_does_not_start_with_a_ca_that_was_removed(site, monkeypatch):
    site.start(2, name="same")
    monkeypatch.setattr(secret_certificates, "write_durably", Mock(side_effect=DataDirError("no space")))
    with pytest.raises(DataDirError):
        site.start(3, name="same")


def test_unusable_previous_ca_is_named(site):
    config = site.config(2)
    (site.directory / "ca.pem").write_text("nothing")
    with pytest.raises(UnusableFile, match="--peer-trusted-ca-file"):
        SecretCertificates(config, Mock(), issue=member_files).prepare()


@pytest.mark.parametrize(
    ("step", "flag", "error"),
    [
        (3, "--peer-auto-tls", "cannot be combined with --peer-auto-tls"),
        (3, "--listen-peer-urls=http://0.0.0.0:2380", "needs https URLs"),
        (3, "--peer-cert-file=m.pem", "the CA file last"),
        (2, "--peer-client-cert-file=m.pem", "requires --peer-cert-file"),
        (3, "--cluster-secret=s", "supplies all certificates"),
    ],
)
def test_settings_that_cannot_work_are_rejected(site, step, flag, error):
    result = site.parse(step, flag)
    assert isinstance(result, Exit) and error in str(result)
