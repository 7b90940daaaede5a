"""The same command lines must give the same error text in etcd and kvorum (behaviour 22, where both versions agree)."""

from collections.abc import Mapping
from pathlib import Path

import pytest

from kvorum.node.flags import Exit, parse
from tests.node.flags.etcd_binary import ERROR_MESSAGES, run_etcd

pytestmark = [pytest.mark.live, pytest.mark.slow]


def run_kvorum(arguments: tuple[str, ...], environ: Mapping[str, str]) -> tuple[int, str]:
    """kvorum's exit code and error, as in `run_etcd`."""
    result = parse(["kvorum", *arguments], environ, lambda path: Path(path).read_bytes())
    assert isinstance(result, Exit)
    if result.stderr:
        return result.code, result.stderr.splitlines()[0]
    note = result.log_records[-1]
    return result.code, str(note.fields["error"]) if note.msg in ERROR_MESSAGES else note.msg


@pytest.mark.parametrize(
    "arguments",
    [
        ("--nope",),
        ("---x",),
        ("-=x",),
        ("--heartbeat-interval",),
        ("--heartbeat-interval=abc",),
        ("-heartbeat-interval", "-1"),
        ("--pre-vote=maybe",),
        ("--snapshot-count=99999999999999999999999",),
        ("--max-request-bytes=08",),
        ("--quota-backend-bytes=1e3",),
        ("--grpc-keepalive-min-time=5",),
        ("--listen-client-urls=foo://a",),
        ("--listen-client-urls=http://a",),
        ("--listen-client-urls=http://::1:2",),
        ("--listen-client-urls=http://a:b",),
        ("--listen-client-urls=http://127.0.0.1:1/x",),
        ("--listen-client-urls=127.0.0.1:33",),
        ("--listen-client-urls=:33",),
        ("--listen-client-urls=http://127.0.0.1:1",),
        ("--listen-client-urls=http://example.com:2379", "--advertise-client-urls=http://a:1"),
        ("--advertise-client-urls=http://:2379",),
        ("--initial-cluster-state=foo",),
        ("--heartbeat-interval=0",),
        ("--election-timeout=0",),
        ("--election-timeout=100",),
        ("--election-timeout=60000",),
        ("--logger=foo",),
        ("--log-outputs=default,stderr",),
        ("--auto-compaction-mode=foo",),
        ("--auto-compaction-retention=xx",),
        ("--cipher-suites=foo",),
        ("--listen-client-urls=https://127.0.0.1:1", "--advertise-client-urls=https://127.0.0.1:1"),
        ("--initial-cluster=default",),
        ("--listen-peer-urls=https://127.0.0.1:0", "--peer-cert-file=c"),
        ("--listen-peer-urls=https://127.0.0.1:0", "--peer-key-file=k"),
        ("--config-file=none.yml",),
    ],
)
def test_invalid_flag_gives_same_error_and_exit_code_as_etcd(arguments: tuple[str, ...], tmp_path: Path) -> None:
    assert run_kvorum(arguments, {}) == run_etcd(arguments, {}, tmp_path)


@pytest.mark.parametrize(
    ("arguments", "environ"),
    [
        ((), {"ETCD_HEARTBEAT_INTERVAL": "abc"}),
        ((), {"ETCD_PRE_VOTE": "x"}),
        (("--name=y",), {"ETCD_NAME": "x"}),
        (("--name=y",), {"ETCD_NAME": ""}),
    ],
)
def test_invalid_environment_variable_gives_same_error_as_etcd(
    arguments: tuple[str, ...], environ: Mapping[str, str], tmp_path: Path
) -> None:
    assert run_kvorum(arguments, environ) == run_etcd(arguments, environ, tmp_path)


@pytest.mark.parametrize("text", ["listen-client-urls: foo://x\n", "initial-cluster-state: x\n"])
def test_invalid_config_file_gives_same_error_as_etcd(text: str, tmp_path: Path) -> None:
    path = tmp_path / "f.yml"
    path.write_text(text)
    arguments = (f"--config-file={path}",)
    assert run_kvorum(arguments, {}) == run_etcd(arguments, {}, tmp_path)
