"""`kvorumctl secret`, which works on files only."""

import hashlib
import shlex
import time
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID as Usage

from kvorum.base.cli import main
from kvorum.base.cli.commands import find_command
from kvorum.base.net.cluster_secret import ClusterSecret, ca_bundle
from kvorum.ctl.commands import ROOT
from kvorum.proxy.settings.tls import common_name

SECRET = Path("cluster.pem")
NOW_S = 1_800_000_000


def secret(line: str) -> int:
    return main.run(ROOT, ["secret", *shlex.split(line)])


@pytest.fixture(autouse=True)
def created(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(time, "time", lambda: NOW_S)
    assert secret("create cluster.pem") == 0


def certificate(path: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(Path(path).read_bytes())


def extension(path: str, kind: type) -> list:
    return list(certificate(path).extensions.get_extension_for_class(kind).value)


def mode(path: str | Path) -> int:
    return Path(path).stat().st_mode & 0o777


def test_s_still_abbreviates_snapshot() -> None:
    assert [find_command(ROOT, [word])[0][-1].name for word in ("s", "se")] == ["snapshot", "secret"]


def test_client_and_certificate_take_no_abbreviation_of_an_older_command() -> None:
    words = ("cl", "clu", "cli", "ce", "ch")
    assert [find_command(ROOT, [word])[0][-1].name for word in words] == [
        "cluster",
        "cluster",
        "client",
        "certificate",
        "check",
    ]


def test_created_secret_is_private_and_never_overwritten(capsys: pytest.CaptureFixture[str]) -> None:
    before = SECRET.read_bytes()
    assert secret("create cluster.pem") == 1
    assert "already exists" in capsys.readouterr().err
    assert (SECRET.read_bytes(), mode(SECRET)) == (before, 0o600)


def test_client_certificate_names_its_user_and_is_not_valid_for_a_server() -> None:
    assert secret("issue cluster.pem root --out root/ --validity 2d") == 0
    assert {path.name for path in Path("root").iterdir()} == {"ca.pem", "root.pem", "root.key", "env"}
    assert Path("root/ca.pem").read_text() == ca_bundle(ClusterSecret.parse(SECRET.read_bytes()).client_cas)
    certificate("root/root.pem").verify_directly_issued_by(certificate("root/ca.pem"))
    assert certificate("root/root.pem").not_valid_after_utc.timestamp() == NOW_S + 2 * 86400
    assert (common_name("root/root.pem"), mode("root/root.key")) == ("root", 0o600)
    assert extension("root/root.pem", x509.ExtendedKeyUsage) == [Usage.CLIENT_AUTH]


def test_proxy_and_browser_certificates_name_no_user() -> None:
    assert secret("issue cluster.pem proxy --out out --host 10.0.0.20 --host proxy.example.com,::1") == 0
    assert secret("issue cluster.pem browser --out out --no-common-name") == 0
    assert common_name("out/proxy.pem") == common_name("out/browser.pem") == ""
    names = [str(name.value) for name in extension("out/proxy.pem", x509.SubjectAlternativeName)]
    assert names == ["10.0.0.20", "proxy.example.com", "::1"]
    assert extension("out/proxy.pem", x509.ExtendedKeyUsage) == [Usage.CLIENT_AUTH, Usage.SERVER_AUTH]
    assert extension("out/browser.pem", x509.ExtendedKeyUsage) == [Usage.CLIENT_AUTH]


def test_env_file_has_quoted_absolute_paths_and_the_given_endpoints() -> None:
    assert secret("""issue cluster.pem root --out "it's $HOME" --endpoints https://a:1,https://b:1""") == 0
    directory = Path("it's $HOME").resolve()
    assert [shlex.split(line) for line in (directory / "env").read_text().splitlines()] == [
        ["export", f"ETCDCTL_CACERT={directory}/ca.pem"],
        ["export", f"ETCDCTL_CERT={directory}/root.pem"],
        ["export", f"ETCDCTL_KEY={directory}/root.key"],
        ["export", "ETCDCTL_ENDPOINTS=https://a:1,https://b:1"],
    ]


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("create", "needs one argument"),
        ("create missing/cluster.pem", "missing/cluster.pem: no such file"),
        ("issue cluster.pem root", "needs --out"),
        ("issue cluster.pem ca --out out", "NAME must be"),
        ("issue cluster.pem ../root --out out", "NAME must be"),
        ("issue cluster.pem '' --out out", "NAME must be"),
        (f"issue cluster.pem {'x' * 65} --out out", "NAME must be"),
        *((f"issue cluster.pem proxy --out out --host={host}", host) for host in ("10.0.0.256", "10.0.1", "010.0.0.1")),
        ("issue cluster.pem proxy --out out --host a:2379", "without a port"),
        ("issue cluster.pem root --out out --validity 0", "not a period"),
        ("issue cluster.pem root --out out --validity soon", "not a period"),
        ("issue cluster.pem cluster --out .", "would overwrite cluster.pem"),
        ("issue missing.pem root --out out", "missing.pem: no such file"),
        ("rotate .", "is a directory"),
    ],
)
def test_bad_input_gets_a_clear_error_and_changes_nothing(line: str, error: str, capsys) -> None:
    before = SECRET.read_bytes()
    assert secret(line) != 0
    assert error in capsys.readouterr().err
    assert (list(Path().iterdir()), SECRET.read_bytes()) == ([SECRET], before)


def test_directory_of_another_ca_is_not_overwritten(capsys: pytest.CaptureFixture[str]) -> None:
    Path("ca.key").touch()
    assert secret("issue cluster.pem root --out .") == 1
    assert "holds another CA" in capsys.readouterr().err


def test_rotation_prints_each_stage_and_keeps_the_files_link_and_mode(capsys: pytest.CaptureFixture[str]) -> None:
    SECRET.chmod(0o640)
    Path("link.pem").symlink_to(SECRET)
    for stage, versions in enumerate(([1, 2], [2, 1], [2]), 1):
        assert secret("rotate --force link.pem") == 0
        out = capsys.readouterr().out
        assert f"Stage {stage} of 3" in out and hashlib.sha256(SECRET.read_bytes()).hexdigest() in out
        assert ("`kvorumctl secret rotate link.pem` again" in out) == (stage < 3)
        assert (ClusterSecret.parse(SECRET.read_bytes()).versions, mode(SECRET)) == (versions, 0o640)
        assert secret("issue cluster.pem root --out root") == 0
        assert Path("root/ca.pem").read_text().count("BEGIN CERTIFICATE") == len(versions)


def test_creation_names_both_uses_of_a_secret(capsys: pytest.CaptureFixture[str]) -> None:
    assert secret("create peers.pem") == 0
    output = capsys.readouterr().out
    assert "--cluster-secret peers.pem" in output and "--peer-secret peers.pem" in output
