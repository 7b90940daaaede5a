"""`kvorumctl certificate check`, and the warnings of a member and a command with a certificate that fails it."""

import json
import re
import sys
from types import SimpleNamespace

import pytest

from kvorum import TLS
from kvorum.base.wire.tls.checks import UNUSABLE_CERTIFICATE
from kvorum.ctl.tls_hints import warn_of_certificate
from kvorum.tools.scrape import http_context, read_metrics
from kvorum.tools.short_process import RARELY_USED
from tests.commands import TIMEOUTS, run
from tests.identities.site import Site
from tests.kvorum.base.wire.tls.matrix import cases
from tests.kvorum.ctl.in_process import ctl
from tests.waiting import DEADLINE_S, wait_for

SERVER = "--cert-file={0} --key-file={1} --trusted-ca-file={2}"
PEER = "--peer-cert-file={0} --peer-key-file={1} --peer-trusted-ca-file={2}"
CLIENT = "--cert={0} --key={1} --cacert={2}"


def check(directory, case, flags):
    return ctl(SimpleNamespace(address="unused"), "certificate check " + flags.format(*cases()[case].write(directory)))


@pytest.mark.slow
def test_each_use_gets_its_own_verdict(tmp_path):
    status, out, _ = check(tmp_path, "Kubernetes recipe", f"{SERVER} {PEER} {CLIENT} -w json")
    verdicts = {result["used_as"]: not result["problems"] for result in json.loads(out)["certificates"]}
    assert (status, verdicts) == (1, {"server": True, "peer server": True, "peer client": False, "client": False})


@pytest.mark.parametrize(
    ("case", "flags", "status", "text"),
    [
        ("joined", f"{SERVER} {PEER} {CLIENT} --host=localhost. --peer-host=127.0.0.1", 0, "as a peer client"),
        ("plain", f"{PEER} --peer-host=localhost --peer-host=other", 1, "not valid for 'other'"),
        ("expired", CLIENT, 1, "has expired"),
        ("issuer:always", SERVER, 1, "reissue it with authorityKeyIdentifier=keyid"),
        ("plain", "--cert={1} --key={0}", 1, "but a private key"),
        ("plain", SERVER + "x --cacert={2}", 1, "no such file"),
        ("plain", "", 128, "needs --cert-file"),
        ("plain", "{0}", 128, "no arguments"),
        ("plain", "--peer-cert-file={0}", 128, "needs --peer-key-file"),
        ("plain", f"{CLIENT} --host=a", 128, "--host needs --cert-file"),
        ("plain", f"{SERVER} --host=a:2379", 128, "without a scheme and a port"),
    ],
)
def test_result_names_the_cause(tmp_path, case, flags, status, text):
    result = check(tmp_path, case, flags)
    assert result.status == status and text in result.out + result.errors


@pytest.mark.slow
@pytest.mark.live
def test_member_starts_with_a_warning_and_both_sides_explain_the_rejection(tmp_path):
    files = cases()["Kubernetes recipe"].write(tmp_path / "files")
    flags = dict(flag[2:].split("=") for flag in f"{SERVER} {PEER}".format(*files).split())
    with Site(tmp_path) as site:
        (member,) = site.start_cluster(flags=flags).members
        for command in ("get a", "put a b", "del a", "compaction 1", "member list"):
            warn_of_certificate.cache_clear()
            result = ctl(member, f"{CLIENT.format(*files)} --dial-timeout=10ms --command-timeout=10ms {command}")
            assert result.status and result.errors.count("Warning: kvorum's servers reject") == 1, command
        with pytest.raises(OSError):
            read_metrics(member.address, http_context(TLS(files[2], *files[:2])), DEADLINE_S)
        wait_for(lambda: "certificate purpose (reissue" in member.log_path.read_text())
        assert member.log_path.read_text().count(UNUSABLE_CERTIFICATE) == 1


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.real_exec
def test_get_with_valid_certificates_imports_no_diagnosis(tmp_path):
    with Site(tmp_path) as site:
        (member,) = site.start_cluster().members
        tls = site.issue("root")
        flags = [
            f"--endpoints=https://{member.address}",
            f"--cacert={tls.ca}",
            f"--cert={tls.certificate}",
            f"--key={tls.key}",
        ]
        command = [sys.executable, "-v", "-m", "kvorum.ctl.command", *flags, *TIMEOUTS, "get", "a"]
        loaded = set(re.findall(r"^import '([\w.]+)'", run(command).stderr, re.MULTILINE))
    assert "kvorum.base.wire.tls.contexts" in loaded
    unused = {*RARELY_USED, "json", "encodings.idna", "kvorum.base.wire.tls.causes"} - {"re"}  # it parses the timeouts
    assert loaded & unused == set()


def test_variables_of_another_cluster_are_ignored(tmp_path, monkeypatch):
    for name in ("CACERT", "CERT", "KEY"):
        monkeypatch.setenv(f"ETCDCTL_{name}", "/another/cluster.pem")
    assert check(tmp_path, "plain", SERVER).status == check(tmp_path, "plain", CLIENT).status == 0
