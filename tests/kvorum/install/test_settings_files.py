"""Flags on their way into member.yaml and the units' environment files."""

import itertools
import subprocess

import pytest

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.cli.flags import BadFlag
from kvorum.install import env_file, member_file, server_file
from kvorum.install.command import read_flags
from kvorum.install.layout import BACKUP, GATEWAY, MEMBER, PROXY
from kvorum.node.flags.command_line import read_command_line
from kvorum.node.flags.config_file import read_config_file
from kvorum.node.flags.table import FLAGS
from kvorum.node.flags.values import ValueKind

TEXTS = ["".join(letters) for letters in itertools.product(" '\"\\$%#`:é", repeat=2)] + ["null", "1_0", "1e3", "no"]


def test_any_text_survives_in_flags_and_variables():
    for text in TEXTS:
        values = {"to": text, "password": text}
        assert server_file.read(BACKUP, server_file.edit(BACKUP, "# it's a comment", values)) == values


def test_any_text_survives_in_member_yaml():
    for text in TEXTS:
        assert member_file.read(member_file.edit(b"", {"name": text})) == {"name": text}


@pytest.mark.live
def test_shell_reads_the_same_variables():
    script = "".join(env_file.edit("", {"X": text}) + 'printf "%s\\n" "$X"\n' for text in TEXTS)
    assert subprocess.run(["sh"], input=script.encode(), capture_output=True).stdout.decode().splitlines() == TEXTS


@pytest.mark.parametrize(
    "text",
    [
        "FLAGS=--endpoints a:1 --endpoints=b:1 --cert 'x y'",
        "#FLAGS=--old\r\n  FLAGS = \"--endpoints=a:1,b:1 --cert='x y'\"\r\n",
        "FLAGS=--old\nFLAGS='--endpoints=a:1,b:1\n --cert=x\\ y'\n",
        'FLAGS=--endpoints=a:1,b:1 \\\n  "--cert=x y"\nOTHER=1\n',
    ],
)
def test_hand_written_flags_are_read_and_not_rewritten(text):
    values = server_file.read(GATEWAY, text)
    assert values == {"endpoints": "a:1,b:1", "cert": "x y"} and server_file.edit(GATEWAY, text, values) == text


def test_changed_connection_flag_replaces_the_variable_that_is_in_use():
    text = "ETCDCTL_ENDPOINTS=a:1\n# mine\nFLAGS=--to=/b --password=p\n"
    edited = server_file.edit(BACKUP, text, server_file.read(BACKUP, text) | {"endpoints": "b:1"})
    assert edited == "ETCDCTL_ENDPOINTS=b:1\n# mine\nFLAGS=--to=/b\nKVORUMCTL_PASSWORD=p\n"


def test_every_member_flag_means_the_same_in_the_file():
    samples = {ValueKind.URLS: "http://[::1]:1", ValueKind.GATES: "InitialCorruptCheck=true", ValueKind.DURATION: "0"}
    for name in FLAGS.keys() - {"config-file", "version"}:
        flag, texts = FLAGS[name], {}
        parsed = read_command_line(
            [f"--{name}={flag.choices[-1] if flag.choices else samples.get(flag.kind, 1)}"], texts
        )
        data = member_file.edit(b"", texts)
        assert read_config_file("", lambda _path, data=data: data)[0][name] == parsed.flags[name]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_member_edit_keeps_comments_and_other_settings(encoding):
    text = "# é\nName:\ta # mine\njoin:\n  - x\n  - y\n# TLS\npeer-transport-security:\n    key-file: k\ncors: z\n"
    values = {"name": "b", "join": "x", "peer-key-file": "k", "peer-cert-file": "c", "cert-file": "d"}
    assert member_file.edit(text.encode(encoding), values).decode() == (
        "# é\nName: b # mine\njoin: x\n# TLS\npeer-transport-security:\n    cert-file: c\n    key-file: k\n"
        "client-transport-security:\n  cert-file: d\n"
    )


@pytest.mark.parametrize("data", [b'{"name": "a"}', b"name: &n a\ncors: *n\n"])
def test_member_file_that_cannot_be_edited_safely_is_left_to_the_operator(data):
    with pytest.raises(CommandFailed, match="there yourself"):
        member_file.edit(data, member_file.read(data) | {"name": "b", "log-level": "warn"})


def test_empty_value_removes_a_number_too():
    assert read_flags(MEMBER, ["--quota-backend-bytes="]) == {"quota-backend-bytes": ""}


@pytest.mark.parametrize(
    ("role", "words", "value"),
    [
        (MEMBER, "--quota-backend-bytes=8GiB", "8589934592"),
        (MEMBER, "--max-request-bytes 1.5MiB", "1572864"),
        (PROXY, "--max-send-bytes=2MB", "2000000"),
        (MEMBER, "--name=8GiB", "8GiB"),
        (MEMBER, "--join a --join=b,c", "a,b,c"),
        (MEMBER, "--certificate-hosts=a --certificate-hosts=b", "a,b"),
        (PROXY, "--join a --join b", "a,b"),
        (GATEWAY, "--endpoints a:1 --endpoints b:1", "a:1,b:1"),
        (BACKUP, "--endpoints a:1 --endpoints b:1", "a:1,b:1"),
        (BACKUP, "--to /srv/a:b", "/srv/a:b"),
        (PROXY, "--audit-log-path=stdout", "stdout"),
    ],
)
def test_flag_is_stored_as_the_server_needs_it(role, words, value):
    assert list(read_flags(role, words.split()).values()) == [value]


def test_relative_paths_become_absolute(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert read_flags(PROXY, ["--credentials", "p/", "--audit-log-path=-"]) == {
        "credentials": f"{tmp_path}/p",
        "audit-log-path": "-",
    }
    assert [read_flags(BACKUP, ["--to", to])["to"] for to in ("b", "s3://b/p")] == [f"{tmp_path}/b", "s3://b/p"]


@pytest.mark.parametrize(
    ("role", "word"),
    [
        *((MEMBER, word) for word in ("--cluster-secret=", "--join=", "--name=a\nb", "--config-file=x", "x", "--x")),
        *((PROXY, word) for word in ("--credentials=", "--namespace=", "--validate-only", "x")),
        *((BACKUP, word) for word in ("--to=", "--to=ftp://x", "--encryption-key-file=")),
        *((BACKUP, f"--to={url}") for url in ("me@nas:/dir", "me@nas:dir", "nas:dir", "10.0.0.5:/dir")),
        *((MEMBER, word) for word in ("--data-dir=me@nas:/dir", "--wal-dir=nas:/dir", "--quota-backend-bytes=8G")),
    ],
)
def test_flag_that_cannot_be_installed_is_rejected(role, word):
    with pytest.raises(BadFlag):
        read_flags(role, [word])
