"""Our verdicts on certificates, their explanations, and their differences from those of Go's crypto/tls."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from kvorum.base.wire.tls import client_context, server_context
from kvorum.base.wire.tls.causes import CLIENT, SERVER
from kvorum.base.wire.tls.checks import find_problems, known_problem
from kvorum.base.wire.tls.expiry import certificate_metrics
from kvorum.proxy.settings.tls import common_name
from tests.commands import output
from tests.kvorum.base.wire.tls.matrix import LAYOUTS, cases, handshake
from tests.node.members import ROOT


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    directory = tmp_path_factory.mktemp("matrix")
    return {name: case.write(directory / str(index)) for index, (name, case) in enumerate(cases().items())}


def handshake_error(purpose, tested, plain, host):
    certificate, key, ca = tested
    try:
        if purpose is SERVER:
            handshake(server_context(certificate, key), client_context(ca=ca), host)
        else:
            handshake(
                server_context(*plain[:2], client_ca=ca), client_context(ca=plain[2], certificate=certificate, key=key)
            )
    except OSError as error:
        return str(error)
    return ""


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("purpose", [SERVER, CLIENT], ids=lambda purpose: purpose.name)
def test_handshake_check_and_startup_agree_and_explain_each_difference(files, purpose):
    for name, case in cases().items():
        if purpose is CLIENT and " for " in name:
            continue
        error = handshake_error(purpose, files[name], files["plain"], case.host)
        problems = find_problems(purpose, *files[name], [case.host] if purpose is SERVER else [])
        warning = known_problem(purpose, *files[name])
        if case.ours[purpose is CLIENT]:
            assert (error, problems, warning) == ("", [], ""), name
        else:
            assert error and case.cause in problems[0], name
            if case.cause:
                assert "reissue" in error and "reissue" in problems[0], name
                assert case.cause in warning or error.startswith("cannot use"), name


@pytest.mark.full
@pytest.mark.live
@pytest.mark.skipif(shutil.which("go") is None, reason="needs Go")
def test_go_gives_the_recorded_verdicts(files, tmp_path):
    # The build has no deadline: with an empty cache, Go compiles its standard library, which takes a minute of CPU.
    program = tmp_path / "verdicts"
    subprocess.run(["go", "build", "-o", program, Path(__file__).with_name("verdicts.go")], check=True)
    rows = [(*map(str, files[name]), case.host) for name, case in cases().items()]
    lines = "\n".join(json.dumps(dict(zip(("Certificate", "Key", "Ca", "Host"), row, strict=True))) for row in rows)
    verdicts = map(json.loads, output([program], stdin=lines).splitlines())
    assert not {
        name: errors
        for (name, case), errors in zip(cases().items(), verdicts, strict=True)
        if case.go not in (None, tuple(not error for error in errors))
    }


@pytest.mark.slow
def test_manual_lists_each_difference():
    page = (ROOT / "docs/operations/own-certificates.md").read_text()
    assert not [
        name for name, case in cases().items() if case.ours != case.go and not (case.cause and case.cause in page)
    ]


@pytest.mark.parametrize("name", [*LAYOUTS, "serial 0", "valid beyond 2050"])
def test_expiry_and_common_name_are_read_without_a_warning(files, name):
    certificate, key, ca = map(str, files[name])
    (samples,) = certificate_metrics([(certificate, key), (ca, "")]).values()
    assert [value for _, value in samples] == [min(pair.expiry_s for pair in pairs) for pairs in cases()[name][:2]]
    assert common_name(certificate) == "leaf"


@pytest.mark.slow
def test_blank_line_anywhere_loses_no_certificate(files, tmp_path):
    for index, path in enumerate(files["comments"]):
        lines, paths = path.read_bytes().splitlines(keepends=True), list(files["comments"])
        paths[index] = tmp_path / "changed.pem"
        for offset in range(len(lines)):
            paths[index].write_bytes(b"".join((*lines[:offset], b"\n", *lines[offset:])))
            assert not find_problems(SERVER, *paths), (path, offset)


def test_unusual_layout_loads_without_memfd(files, monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    assert not find_problems(CLIENT, *files["blank lines"])


@pytest.mark.parametrize("comment", [b"# ", b"  "])
def test_ca_that_is_commented_out_stays_untrusted(files, tmp_path, comment):
    certificate, key, ca = files["plain"]
    bundle = tmp_path / "ca.pem"
    bundle.write_bytes(files["serial 0"][2].read_bytes().replace(b"\n", b"\n\n") + comment + ca.read_bytes())
    assert "local issuer" in find_problems(CLIENT, certificate, key, bundle)[0]


def test_dialing_without_a_host_fails_closed(files):
    assert "not valid for" in handshake_error(SERVER, files["plain"], None, None)


def test_server_name_is_sent_without_its_final_dot(files):
    listener, names = server_context(*files["plain"][:2]), []
    listener.sni_callback = lambda _session, name, _context: names.append(name)
    handshake(listener, client_context(ca=files["plain"][2]), "localhost.")
    assert names == ["localhost"]
