"""A member's certificates from --cluster-secret, on an injected clock."""

import shutil
import ssl
import time
from contextlib import suppress
from pathlib import Path

import pytest
from cryptography import x509

from kvorum.base.net.cluster_secret import CA_VALIDITY_S, BadSecret, ClusterSecret, member_files
from kvorum.base.runtime.exit import is_permanent
from kvorum.base.wire.tls import UnusableFile
from kvorum.base.wire.tls.contexts import HandshakeFailed
from kvorum.node import secret_certificates, tls
from kvorum.node.datadir import DataDirError
from kvorum.node.flags import parse
from kvorum.node.secret_certificates import RENEW_AFTER_S, RETRY_S, VALIDITY_S, SecretCertificates

SECRET = ClusterSecret.create(time.time())
DAY_S = 86400


class Member:
    """A member's certificates, with its clock and its log."""

    def __init__(self, directory: Path, secret: ClusterSecret = SECRET, *flags: str) -> None:
        (directory / "data").mkdir(parents=True, exist_ok=True)
        self.secret_file = directory / "cluster.pem"
        self.secret_file.write_text(secret.encode())
        settings = ["--address=a.example.com", "--join=a.example.com", f"--cluster-secret={self.secret_file}"]
        self.config = parse(["kvorum", f"--data-dir={directory}/data", *settings, *flags], {}, Path.read_bytes).config
        self.directory = directory / "data/fixtures/secret"
        self.now_s = int(time.time())
        self.issued = 0
        self.warnings: list[str] = []
        self.certificates = SecretCertificates(self.config, self, lambda: self.now_s, self._issue)

    def _issue(self, *arguments):
        self.issued += 1
        try:
            return member_files(*arguments)
        except BadSecret as error:
            raise UnusableFile(str(error)) from None

    def info(self, msg: str, **fields: object) -> None:
        pass

    def warn(self, msg: str, **fields: object) -> None:
        self.warnings.append(f"{msg}: {fields}")

    def files(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in self.directory.iterdir()}

    def certificate(self, name: str = "client.pem") -> x509.Certificate:
        return x509.load_pem_x509_certificate(self.files()[name])

    def has_current_certificates(self) -> bool:
        return all(
            (certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp())
            == (self.now_s - DAY_S, self.now_s + VALIDITY_S)
            for certificate in map(self.certificate, ("client.pem", "peer.pem"))
        )


def started(*arguments) -> Member:
    member = Member(*arguments)
    member.certificates.prepare()
    return member


@pytest.fixture
def member(tmp_path: Path) -> Member:
    return started(tmp_path)


def connects(client: ssl.SSLContext, server: ssl.SSLContext) -> bool:
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = client.wrap_bio(to_client, to_server, False, "a.example.com"), server.wrap_bio(to_server, to_client, True)
    try:
        for side in sides * 2:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    except HandshakeFailed:
        return False
    return all(side.getpeercert() for side in sides)


def peers_connect(client: Member, server: Member) -> bool:
    return connects(tls.client_context(client.config.peer_tls), tls.server_context(server.config.peer_tls))


def test_certificates_name_the_members_hosts_and_no_user(tmp_path: Path) -> None:
    member = started(tmp_path, SECRET, "--listen-client-urls=https://10.0.0.1:2379,https://[::]:2479")
    assert member.has_current_certificates()
    for name in ("client.pem", "peer.pem"):
        certificate = member.certificate(name)
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        assert {str(each.value) for each in names} == {"a.example.com", "10.0.0.1", "localhost", "127.0.0.1", "::1"}
        assert certificate.subject.rfc4514_string() == "O=kvorum"
        assert (member.directory / name).stat().st_mode & 0o777 == 0o600


def test_certificate_hosts_are_added_and_validated(tmp_path: Path) -> None:
    member = started(tmp_path, SECRET, "--certificate-hosts=kvorum.default.svc., *.example.com,10.0.0.9")
    names = member.certificate().extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert {str(each.value) for each in names} > {"kvorum.default.svc", "*.example.com", "10.0.0.9"}
    with pytest.raises(UnusableFile, match='cannot name "kvorum:2379"'):
        started(tmp_path, SECRET, "--certificate-hosts=kvorum:2379")


def test_client_port_certificate_is_rejected_on_the_peer_port(member: Member) -> None:
    peer_port = tls.server_context(member.config.peer_tls)
    for name, is_accepted in (("peer.pem", True), ("client.pem", False)):
        client = tls.client_context(member.config.peer_tls)
        client.load_cert_chain(member.directory / name)
        assert connects(client, peer_port) == is_accepted


def test_certificates_are_renewed_at_a_third_of_their_life_and_not_at_a_restart(member: Member) -> None:
    member.now_s += int(RENEW_AFTER_S) - 1
    member.certificates.prepare()
    member.certificates.renew()
    assert member.issued == 1
    member.now_s += 1
    member.certificates.renew()
    member.certificates.renew()
    assert (member.issued, member.has_current_certificates(), member.warnings) == (2, True, [])


@pytest.mark.parametrize("days", [-400, -1, 400])
def test_certificates_are_renewed_after_a_clock_jump(member: Member, days: int) -> None:
    member.now_s += days * DAY_S
    member.certificates.renew()
    assert member.has_current_certificates()


def test_restart_with_another_address_issues_new_certificates(member: Member, tmp_path: Path) -> None:
    assert started(tmp_path, SECRET, "--advertise-client-urls=https://b.example.com:2379").issued == 1


@pytest.mark.parametrize("name", [*secret_certificates.FILES, secret_certificates.STAMP_FILE, ""])
def test_damaged_or_deleted_files_are_issued_again(member: Member, name: str) -> None:
    if name:
        (member.directory / name).write_bytes(b"\xff damaged")
    else:
        shutil.rmtree(member.directory.parent)
    member.certificates.renew()
    assert member.issued == 2 and peers_connect(member, member)


def test_deleted_data_directory_is_not_created_again(member: Member) -> None:
    shutil.rmtree(member.config.data_dir)
    member.certificates.renew()
    assert len(member.warnings) == 1 and not Path(member.config.data_dir).exists()


@pytest.mark.slow
def test_members_one_stage_apart_connect_and_the_old_secret_ends_up_rejected(tmp_path: Path) -> None:
    first, second, stale = (started(tmp_path / name) for name in "abc")
    secret = SECRET
    for _ in range(3):
        secret = secret.rotated(first.now_s)
        for member in (first, second):
            member.secret_file.write_text(secret.encode())
            member.certificates.renew()
            assert peers_connect(first, second) and peers_connect(second, first)
    assert not peers_connect(stale, first) and not peers_connect(first, stale)
    assert first.warnings == second.warnings == []


def test_skipped_stage_is_logged(member: Member) -> None:
    member.secret_file.write_text(SECRET.rotated(member.now_s).rotated(member.now_s).encode())
    member.certificates.renew()
    (warning,) = member.warnings
    assert "not the next stage" in warning


BAD_SECRETS = {
    "no such file": lambda member: member.secret_file.unlink(),
    "truncated or damaged": lambda member: member.secret_file.write_text(SECRET.encode()[:900]),
    "not a file from": lambda member: member.secret_file.write_bytes(member.files()["client.pem"]),
    "not a regular file": lambda member: (member.secret_file.unlink(), member.secret_file.mkdir()),
    "it expired on": lambda member: setattr(member, "now_s", member.now_s + CA_VALIDITY_S + DAY_S),
}


@pytest.mark.parametrize("reason", BAD_SECRETS)
def test_bad_secret_is_logged_once_while_running_and_fails_a_start(member: Member, reason: str) -> None:
    before = member.files()
    BAD_SECRETS[reason](member)
    for _ in range(3):
        member.certificates.renew()
    (warning,) = member.warnings
    assert reason in warning and member.issued <= 2
    with pytest.raises(UnusableFile, match=f"cannot use the cluster secret {member.secret_file}: .*{reason}") as raised:
        member.certificates.prepare()
    assert is_permanent(raised.value, UnusableFile) and member.files() == before


def test_half_written_secret_is_used_as_soon_as_it_is_complete(member: Member) -> None:
    text = SECRET.rotated(member.now_s).encode()
    for part in (text[:2000], text):
        member.secret_file.write_text(part)
        member.certificates.renew()
    assert member.files()["peer-ca.pem"].count(b"BEGIN CERTIFICATE") == 2


def test_member_on_a_full_disk_starts_with_its_certificates_and_renews_later(member: Member, tmp_path: Path) -> None:
    def fail(path: Path, content: bytes) -> None:
        raise DataDirError("no space left on device")

    member.now_s += 3 * DAY_S
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(secret_certificates, "write_durably", fail)
        member.certificates.prepare()
        member.certificates.renew()
        with pytest.raises(DataDirError):
            started(tmp_path / "new")
    (warning,) = member.warnings
    assert "no space" in warning and peers_connect(member, member)
    member.now_s += int(RETRY_S)
    member.certificates.renew()
    assert member.has_current_certificates()


@pytest.mark.slow
@pytest.mark.live
def test_subprocess_issues_the_files_and_reports_a_bad_secret(tmp_path: Path) -> None:
    member = Member(tmp_path)
    tls.prepare(member.config, member)
    assert peers_connect(member, member)
    member.secret_file.write_text("hello")
    tls.certificate_renewal(member.config, member)()
    (warning,) = member.warnings
    assert "not a file from" in warning
