"""An unusable TLS file fails startup at once with its name, and without a pass phrase prompt. So does a port that two
listeners share."""

import os
import subprocess
import sys
from pathlib import Path

import orjson
import pytest
from cryptography.hazmat.primitives import serialization

from loadtest.harness.launcher import Port
from tests.node.members import ROOT
from tests.node.raft.peers.certificates import Authority, Files
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ours"), "ours")


@pytest.fixture(scope="module")
def files(ca: Authority) -> Files:
    return ca.certificate("")


@pytest.fixture(scope="module")
def encrypted(files: Files, tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("encrypted") / "key.pem"
    key = serialization.load_pem_private_key(files.key.read_bytes(), None)
    form, secret = serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"secret")
    path.write_bytes(key.private_bytes(serialization.Encoding.PEM, form, secret))
    return path


def start(module: str, *arguments: str, directory: Path) -> subprocess.CompletedProcess[str]:
    """Runs without a terminal, so a pass phrase prompt would hit end of file or hang."""
    clean = {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}
    return subprocess.run(
        [sys.executable, "-m", module, *arguments],
        cwd=directory,
        env={**clean, "PYTHONPATH": str(ROOT)},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        start_new_session=True,
        check=False,
    )


MEMBER = ("--listen-client-urls=unixs://k.sock", "--advertise-client-urls=https://a:1")


@pytest.mark.rotating
@pytest.mark.parametrize("prefix", ["", "peer-", "peer-client-"])
def test_member_exits_on_encrypted_mismatched_or_swapped_key_without_prompt(
    prefix: str, ca: Authority, files: Files, encrypted: Path, tmp_path: Path
) -> None:
    other = ca.certificate("other")
    good = [f"--{name}cert-file={files.certificate}" for name in ("", "peer-") if name != prefix]
    good += [f"--{name}key-file={files.key}" for name in ("", "peer-") if name != prefix]
    for certificate, key, text in (
        (files.certificate, encrypted, f"cannot use {encrypted}: the private key is encrypted"),
        (files.certificate, other.key, f"cannot use {other.key}: the private key does not match the certificate"),
        (files.key, files.certificate, f"cannot use {files.key}: there is no certificate in it (PEM), but a private"),
    ):
        pair = (f"--{prefix}cert-file={certificate}", f"--{prefix}key-file={key}")
        result = start("node", *MEMBER, "--listen-peer-urls=unixs://p.sock", *good, *pair, directory=tmp_path)
        line = orjson.loads(result.stderr.splitlines()[-1])
        assert (result.returncode, line["level"], line["msg"]) == (1, "fatal", "discovery failed")
        assert line["error"].startswith(text)
        assert "pass phrase" not in result.stderr.lower()


@pytest.mark.parametrize(("certificate", "key"), [("cert", "key"), ("cert-file", "key-file")])
def test_proxy_exits_on_encrypted_key_without_prompt(
    certificate: str, key: str, files: Files, encrypted: Path, tmp_path: Path
) -> None:
    pair = (f"--{certificate}={files.certificate}", f"--{key}={encrypted}")
    result = start("proxy", "start", "--listen-addr=127.0.0.1:0", *pair, directory=tmp_path)
    assert (result.returncode, result.stderr) == (1, f"cannot use {encrypted}: the private key is encrypted\n")


def test_same_port_for_clients_and_peers_exits_1(tmp_path: Path) -> None:
    with Port() as port:
        url = f"http://127.0.0.1:{port.number}"
        result = start(
            "node", f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--listen-peer-urls={url}",
            f"--initial-advertise-peer-urls={url}", f"--initial-cluster=default={url}", directory=tmp_path,
        )  # fmt: skip
    assert result.returncode == 1
    assert orjson.loads(result.stderr.splitlines()[-1])["error"] == (
        f"listen tcp 127.0.0.1:{port.number}: bind: address already in use"
    )
