"""The cluster secret's format, and the stages of its rotation."""

import codecs
import textwrap

import pytest

from kvorum.base.net.cluster_secret import CA_VALIDITY_S, BadSecret, ClusterSecret, ca_bundle, issue

NOW_S = 1_800_000_000
SECRET = ClusterSecret.create(NOW_S)
TEXT = SECRET.encode()


def test_client_and_peer_cas_are_unrelated() -> None:
    (client,), (peer,) = SECRET
    assert client.certificate.subject != peer.certificate.subject
    assert client.key_pem != peer.key_pem
    assert client.key.curve.name == peer.key.curve.name == "secp256r1"


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        TEXT.rstrip().encode(),
        codecs.BOM_UTF8 + TEXT.replace("\n", "\r\n").encode(),
        TEXT.encode("utf-16"),
        textwrap.indent(TEXT, "    ").encode(),
        TEXT.partition("\n")[2].encode(),
    ],
    ids=["plain", "no final newline", "BOM and CRLF", "UTF-16", "indented", "no heading"],
)
def test_secret_is_read_however_an_editor_saved_it(data: bytes) -> None:
    assert ClusterSecret.parse(data).encode() == TEXT


@pytest.mark.slow
def test_no_truncated_secret_is_accepted_at_any_stage() -> None:
    secret = SECRET
    for _ in range(3):
        lines = secret.encode().splitlines(keepends=True)
        for count in range(1, len(lines)):
            with pytest.raises(BadSecret, match="truncated or damaged"):
                ClusterSecret.parse("".join(lines[:count]).encode())
        secret = secret.rotated(NOW_S)


@pytest.mark.slow
def test_changed_character_is_rejected_or_changes_nothing() -> None:
    for index in range(0, len(TEXT), 3):
        damaged = TEXT[:index] + ("A" if TEXT[index] != "A" else "B") + TEXT[index + 1 :]
        try:
            assert ClusterSecret.parse(damaged.encode()).encode() == TEXT
        except BadSecret:
            continue


def test_other_files_are_not_mistaken_for_a_secret() -> None:
    client = issue(SECRET.client_cas, "root", (), NOW_S, 60)
    for text in (
        "hello",
        client.certificate_pem,
        client.certificate_pem + client.key_pem,
        ca_bundle(SECRET.client_cas),
    ):
        with pytest.raises(BadSecret, match="not a file from `kvorumctl secret create`"):
            ClusterSecret.parse(text.encode())
    with pytest.raises(BadSecret, match="it is empty"):
        ClusterSecret.parse(b"\n")


def test_rotations_trust_then_sign_then_drop_whatever_the_clock_says() -> None:
    secret, stages = SECRET, []
    for step in range(6):
        secret = ClusterSecret.parse(secret.rotated(NOW_S - step * 1000).encode().encode())
        stages.append((secret.rotation_stage, secret.versions))
    assert stages == [(1, [1, 2]), (2, [2, 1]), (0, [2]), (1, [2, 3]), (2, [3, 2]), (0, [3])]


def test_certificate_expires_with_its_ca_and_an_expired_secret_can_be_rotated() -> None:
    end_s = NOW_S + CA_VALIDITY_S
    assert issue(SECRET.client_cas, "root", (), end_s - 10, 1000).expiry_s == end_s
    with pytest.raises(BadSecret, match="it expired on 2037-01-12; check the clock"):
        issue(SECRET.client_cas, "root", (), end_s, 1000)
    assert issue(SECRET.rotated(end_s).rotated(end_s).client_cas, "root", (), end_s, 1000).expiry_s == end_s + 1000
