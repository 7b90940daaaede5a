"""Generating and renewing a cluster's CA and certificates."""

import datetime
import shutil
import subprocess
import sys
from pathlib import Path

import cryptography
import pytest
from cryptography import x509

from kvorum.base.net.certificates import hosts_of, new_key_pair
from ops.certificates import CertificateError, CertificateSpec, Validity, ensure_certificates
from tests.tiers import ROOT
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

NOW = datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)
MEMBER = CertificateSpec("infra0", ("10.0.0.10", "infra0.example.com"))


def provide_at(folder: Path, *specs: CertificateSpec, days_later: int = 0) -> dict[str, str]:
    """Returns the outcome for each certificate."""
    validity = Validity(NOW + datetime.timedelta(days_later), days=365, renew_days=30)
    return {name: outcome for name, outcome, _ in ensure_certificates(folder, specs, validity)}


def certificate(path: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(path.read_bytes())


def openssl_accepts(folder: Path, name: str, purpose: str, days_later: int = 1) -> bool:
    if shutil.which("openssl") is None:
        pytest.skip("openssl is not installed")
    timestamp = int((NOW + datetime.timedelta(days_later)).timestamp())
    command = ["openssl", "verify", "-x509_strict", "-attime", str(timestamp), "-purpose", purpose]
    result = subprocess.run(
        [*command, "-CAfile", str(folder / "ca.pem"), str(folder / f"{name}.pem")],
        capture_output=True,
        timeout=DEADLINE_S,
        check=False,
    )
    return result.returncode == 0


def test_certificates_have_correct_usages_subjects_and_file_modes(tmp_path: Path) -> None:
    folder = tmp_path / "c"
    proxy = CertificateSpec("proxy", ("10.0.0.9",), has_common_name=False)
    assert provide_at(folder, MEMBER, CertificateSpec("alice", ()), proxy) == dict.fromkeys(
        ("ca", "infra0", "alice", "proxy"), "made"
    )
    assert [openssl_accepts(folder, "infra0", purpose) for purpose in ("sslserver", "sslclient")] == [True, True]
    assert [openssl_accepts(folder, "alice", purpose) for purpose in ("sslserver", "sslclient")] == [False, True]
    assert not openssl_accepts(folder, "infra0", "sslserver", days_later=366)
    assert certificate(folder / "alice.pem").subject.rfc4514_string() == "CN=alice,O=kvorum"
    assert certificate(folder / "proxy.pem").subject.rfc4514_string() == "O=kvorum"
    modes = {path.suffix: oct(path.stat().st_mode & 0o777) for path in folder.iterdir()}
    assert modes == {".pem": "0o644", ".key": "0o600"}
    assert oct(folder.stat().st_mode & 0o777) == "0o700"


def test_expiring_certificates_are_renewed_without_repeating_their_hosts(tmp_path: Path) -> None:
    provide_at(tmp_path, MEMBER, CertificateSpec("proxy", ("10.0.0.9",), has_common_name=False))
    key = (tmp_path / "infra0.key").read_bytes()
    assert provide_at(tmp_path, days_later=300) == dict.fromkeys(("ca", "infra0", "proxy"), "valid")
    assert provide_at(tmp_path, days_later=340) == {"ca": "valid", "infra0": "renewed", "proxy": "renewed"}
    assert (tmp_path / "infra0.key").read_bytes() == key
    renewed = certificate(tmp_path / "infra0.pem")
    assert hosts_of(renewed) == MEMBER.hosts
    assert renewed.not_valid_after_utc == NOW + datetime.timedelta(340 + 365)
    assert certificate(tmp_path / "proxy.pem").subject.rfc4514_string() == "O=kvorum"
    assert openssl_accepts(tmp_path, "infra0", "sslserver", days_later=700)


def test_new_host_is_added_to_existing_member_certificate(tmp_path: Path) -> None:
    provide_at(tmp_path, MEMBER)
    assert provide_at(tmp_path, CertificateSpec("infra0", ("10.0.0.11",)))["infra0"] == "renewed"
    assert hosts_of(certificate(tmp_path / "infra0.pem")) == (*MEMBER.hosts, "10.0.0.11")


def test_renewed_ca_still_validates_earlier_certificates(tmp_path: Path) -> None:
    provide_at(tmp_path, MEMBER)
    old = certificate(tmp_path / "ca.pem")
    provide_at(tmp_path, days_later=3200)
    assert provide_at(tmp_path, days_later=3300)["ca"].startswith("renewed")
    assert certificate(tmp_path / "ca.pem").subject == old.subject
    assert openssl_accepts(tmp_path, "infra0", "sslserver", days_later=3301)


def test_ca_with_only_a_common_name_keeps_its_subject_when_it_is_renewed(tmp_path: Path) -> None:
    subject = x509.Name.from_rfc4514_string("CN=kvorum 0123abcd")
    ca = new_key_pair(None, subject, (), NOW.timestamp(), NOW.timestamp() + 86_400)
    (tmp_path / "ca.pem").write_text(ca.certificate_pem)
    (tmp_path / "ca.key").write_text(ca.key_pem)
    assert provide_at(tmp_path, MEMBER)["ca"].startswith("renewed")
    assert certificate(tmp_path / "ca.pem").subject == subject
    certificate(tmp_path / "infra0.pem").verify_directly_issued_by(ca.certificate)


@pytest.mark.real_exec
def test_file_runs_where_kvorum_is_not_installed(tmp_path: Path) -> None:
    """Without `site`, Python reads no `.pth` file, and so does not find the editable installation."""
    environment = {"PYTHONPATH": str(Path(cryptography.__file__).parents[1])}
    command = [sys.executable, "-S", ROOT / "ops/certificates.py", "pki", "infra0=127.0.0.1"]
    subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, timeout=DEADLINE_S, check=True)
    assert hosts_of(certificate(tmp_path / "pki/infra0.pem")) == ("127.0.0.1",)


def test_invalid_key_file_fails_and_is_not_overwritten(tmp_path: Path) -> None:
    provide_at(tmp_path, MEMBER)
    (tmp_path / "infra0.key").write_text("nonsense")
    with pytest.raises(CertificateError, match=r"infra0\.key contains no usable private key"):
        provide_at(tmp_path, days_later=340)
    assert (tmp_path / "infra0.key").read_text() == "nonsense"


def test_foreign_pem_files_in_the_folder_are_ignored(tmp_path: Path) -> None:
    folder, elsewhere = tmp_path / "c", tmp_path / "d"
    provide_at(folder, MEMBER)
    provide_at(elsewhere, CertificateSpec("web", ("example.com",)))
    (folder / "crl.pem").write_text("-----BEGIN X509 CRL-----\n-----END X509 CRL-----\n")
    for name in ("web.pem", "web.key"):
        shutil.copy(elsewhere / name, folder / name)
    before = (folder / "web.pem").read_bytes()
    assert provide_at(folder, days_later=350) == {"ca": "valid", "infra0": "renewed"}
    assert (folder / "web.pem").read_bytes() == before


def run_command(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "ops.certificates", *arguments],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )


def test_command_prints_outcome_per_certificate(tmp_path: Path) -> None:
    result = run_command(str(tmp_path), "infra0=127.0.0.1,localhost", "--client", "root", "--proxy", "p=127.0.0.1")
    assert (result.returncode, result.stderr) == (0, "")
    rows = [line.split() for line in result.stdout.splitlines()]
    assert [(Path(row[0]).name, row[-1]) for row in rows] == [
        (f"{name}.pem", "made") for name in ("ca", "infra0", "root", "p")
    ]


@pytest.mark.rotating
@pytest.mark.parametrize(
    "arguments", [("infra0",), ("a=",), ("a=x,",), ("../a=x",), ("ca=x",), ("--client", "a/b"), ("--days=0",)]
)
def test_invalid_arguments_exit_2_without_creating_files(arguments: tuple[str, ...], tmp_path: Path) -> None:
    result = run_command(str(tmp_path / "c"), *arguments)
    assert result.returncode == 2
    assert not (tmp_path / "c").exists()
