"""TLS between members: which certificates each end accepts."""

import asyncio
import http.client
import ssl
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from kvorum.base.wire.tls.guard import Certificate, PeerPolicy
from kvorum.node.config import PeerTls, TlsVersion
from kvorum.node.raft.peers import transport
from kvorum.node.raft.peers.tls import address_mismatch
from kvorum.node.tls import client_context, server_context
from tests.node.raft.peers.certificates import Authority, Files, settings
from tests.node.raft.peers.members import Endpoint, TestMember, append, close, run, start_connected
from tests.waiting import DEADLINE_S, poll_until

REJECTED = "rejected connection on peer endpoint"
NOT_CONNECTED = "cannot connect to a peer"
LOST = "lost the connection to a peer"


@pytest.fixture(scope="module")
def trusted_ca(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ours"), "ours")


@pytest.fixture(scope="module")
def other_ca(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("theirs"), "theirs")


@pytest.fixture(scope="module")
def member(trusted_ca: Authority) -> Files:
    return trusted_ca.certificate("member")


async def assert_exchange_works(*endpoints: tuple[Endpoint, PeerTls]) -> None:
    """Members with these settings connect, and messages go both ways."""
    members = [TestMember(id_, [endpoint], tls=tls) for id_, (endpoint, tls) in enumerate(endpoints, 1)]
    await start_connected(*members)
    m1, m2 = members
    m1.transport.send([append(1, 2, 0, bytes(3_000_000))])
    m2.transport.send([append(2, 1, 0, b"x")])
    await poll_until(lambda: bool(m1.recorder.messages) and bool(m2.recorder.messages))
    assert m2.recorder.messages == [append(1, 2, 0, bytes(3_000_000))]
    await close(*members)


async def assert_cannot_connect(one_tls: PeerTls, two_tls: PeerTls) -> tuple[TestMember, TestMember]:
    """Member 1 fails to connect to member 2. Both are closed and returned, for their logs."""
    m1, m2 = TestMember(1, [Endpoint.tcp("https")], tls=one_tls), TestMember(2, [Endpoint.tcp("https")], tls=two_tls)
    await m1.start()
    await m2.start()
    m1.set_peers(m2)
    await poll_until(lambda: bool(m1.recorder.logged(NOT_CONNECTED)))
    assert not m1.connected(m2)
    await close(m1, m2)
    return m1, m2


@pytest.mark.slow
def test_peers_with_certificates_from_same_ca_exchange_messages(member: Files, trusted_ca: Authority) -> None:
    tls = settings(member, trusted_ca)
    run(lambda: assert_exchange_works((Endpoint.tcp("https"), tls), (Endpoint.tcp("https"), tls)))


@pytest.mark.slow
def test_peer_tls_works_over_unix_sockets(member: Files, trusted_ca: Authority, tmp_path: Path) -> None:
    tls = settings(member, trusted_ca)
    run(
        lambda: assert_exchange_works(
            (Endpoint.unix(tmp_path / "1.sock", "unixs"), tls), (Endpoint.unix(tmp_path / "2.sock", "unixs"), tls)
        )
    )


@pytest.mark.slow
def test_separate_peer_client_certificate_is_accepted(member: Files, trusted_ca: Authority) -> None:
    caller = trusted_ca.certificate("caller", ["127.0.0.1"])
    tls = settings(
        member,
        trusted_ca,
        client_cert_file=str(caller.certificate),
        client_key_file=str(caller.key),
        allowed_cns=("caller", "member"),
    )
    run(lambda: assert_exchange_works((Endpoint.tcp("https"), tls), (Endpoint.tcp("https"), tls)))


@pytest.mark.slow
def test_peer_auto_tls_encrypts_without_verifying_certificates(trusted_ca: Authority, other_ca: Authority) -> None:
    m1 = settings(trusted_ca.certificate("elsewhere", ["192.0.2.1"]), trusted_ca)
    m2 = settings(other_ca.certificate("elsewhere", ["192.0.2.2"]), other_ca)
    m1, m2 = (replace(tls, auto=True, trusted_ca_file="", client_cert_auth=False) for tls in (m1, m2))
    run(lambda: assert_exchange_works((Endpoint.tcp("https"), m1), (Endpoint.tcp("https"), m2)))


@pytest.mark.slow
def test_disjoint_tls_version_ranges_fail_handshake(member: Files, trusted_ca: Authority) -> None:
    async def test() -> None:
        old, new = {"max_version": TlsVersion.TLS12}, {"min_version": TlsVersion.TLS13}
        m1, _ = await assert_cannot_connect(settings(member, trusted_ca, **old), settings(member, trusted_ca, **new))
        assert m1.recorder.logged(NOT_CONNECTED)[0]["error"] == "connection error: tlsv1 alert protocol version"

    run(test)


@pytest.mark.slow
def test_dialer_rejects_server_certificate_from_untrusted_ca(
    member: Files, trusted_ca: Authority, other_ca: Authority
) -> None:
    async def test() -> None:
        stranger = other_ca.certificate("member")
        m1, _ = await assert_cannot_connect(
            settings(member, trusted_ca), settings(stranger, trusted_ca, client_cert_auth=False)
        )
        assert "certificate verify failed" in m1.recorder.logged(NOT_CONNECTED)[0]["error"]

    run(test)


@pytest.mark.slow
def test_listener_rejects_client_certificate_from_untrusted_ca(
    member: Files, trusted_ca: Authority, other_ca: Authority
) -> None:
    async def test() -> None:
        stranger = other_ca.certificate("member")
        _, m2 = await assert_cannot_connect(
            settings(stranger, other_ca, trusted_ca_file=str(trusted_ca.file)), settings(member, trusted_ca)
        )
        assert m2.recorder.messages == []

    run(test)


@pytest.mark.slow
def test_listener_rejects_peer_without_client_certificate(member: Files, trusted_ca: Authority) -> None:
    async def test() -> None:
        await assert_cannot_connect(
            settings(member, trusted_ca, client_cert_file="", client_key_file=""), settings(member, trusted_ca)
        )

    run(test)


@pytest.mark.slow
def test_dialer_rejects_server_certificate_for_other_host(member: Files, trusted_ca: Authority) -> None:
    async def test() -> None:
        elsewhere = trusted_ca.certificate("elsewhere", ["192.0.2.1", "elsewhere.example"])
        m1, _ = await assert_cannot_connect(settings(member, trusted_ca), settings(elsewhere, trusted_ca))
        assert "IP address mismatch" in m1.recorder.logged(NOT_CONNECTED)[0]["error"]

    run(test)


@pytest.mark.slow
def test_listener_rejects_client_certificate_for_other_ip_unless_san_check_is_skipped(
    member: Files, trusted_ca: Authority
) -> None:
    elsewhere = trusted_ca.certificate("elsewhere", ["192.0.2.1"])

    async def test() -> None:
        _, m2 = await assert_cannot_connect(settings(elsewhere, trusted_ca), settings(member, trusted_ca))
        await poll_until(lambda: bool(m2.recorder.logged(REJECTED)))
        assert m2.recorder.logged(REJECTED)[0]["error"] == "the certificate is for 192.0.2.1, not for 127.0.0.1"

    async def skipped() -> None:
        m1 = TestMember(1, [], tls=settings(elsewhere, trusted_ca))
        m2 = TestMember(2, [Endpoint.tcp("https")], tls=settings(member, trusted_ca, skip_client_san_verification=True))
        await m1.start()
        await m2.start()
        m1.set_peers(m2)
        await poll_until(lambda: m1.connected(m2))
        await close(m1, m2)

    run(test)
    run(skipped)


@pytest.mark.slow
def test_client_certificate_dns_name_is_resolved_to_match_peer_address(trusted_ca: Authority) -> None:
    named = settings(trusted_ca.certificate("named", ["localhost"]), trusted_ca)

    async def test() -> None:
        m1, m2 = TestMember(1, [], tls=named), TestMember(2, [Endpoint.tcp("https")], tls=named)
        m2.urls = [url.replace("127.0.0.1", "localhost") for url in m2.urls]
        await m1.start()
        await m2.start()
        m1.set_peers(m2)
        await poll_until(lambda: m1.connected(m2))
        await close(m1, m2)

    run(test)


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["allowed_cns", "allowed_hostnames"])
def test_listener_rejects_certificate_outside_allowed_cn_or_hostname(
    rule: str, member: Files, trusted_ca: Authority
) -> None:
    async def test() -> None:
        strict = settings(member, trusted_ca, **{rule: ("other.example",)})
        _, m2 = await assert_cannot_connect(settings(member, trusted_ca), strict)
        await poll_until(lambda: bool(m2.recorder.logged(REJECTED)))
        assert "which is not allowed" in m2.recorder.logged(REJECTED)[0]["error"]

    run(test)


@pytest.mark.parametrize("rule", ["allowed_cns", "allowed_hostnames"])
def test_dialer_rejects_certificate_outside_allowed_cn_or_hostname(
    rule: str, member: Files, trusted_ca: Authority
) -> None:
    async def test() -> None:
        strict = settings(member, trusted_ca, **{rule: ("other.example",)})
        m1, _ = await assert_cannot_connect(strict, settings(member, trusted_ca))
        assert "which is not allowed" in m1.recorder.logged(NOT_CONNECTED)[0]["error"]

    run(test)


def test_http_pages_on_peer_port_require_client_certificate(member: Files, trusted_ca: Authority) -> None:
    tls = settings(member, trusted_ca)

    def get(port: int, context: ssl.SSLContext) -> int:
        connection = http.client.HTTPSConnection("127.0.0.1", port, context=context, timeout=DEADLINE_S)
        try:
            connection.request("GET", "/version")
            return connection.getresponse().status
        finally:
            connection.close()

    async def test() -> None:
        endpoint = Endpoint.tcp("https")
        port = endpoint.port
        m2 = TestMember(2, [endpoint], tls=tls)
        await m2.start()
        with_one, without = client_context(tls), client_context(replace(tls, client_cert_file="", client_key_file=""))
        for context in (with_one, without):
            context.set_alpn_protocols(["http/1.1"])
        assert await asyncio.to_thread(get, port, with_one) == 200
        with pytest.raises((ssl.SSLError, ConnectionError)):
            await asyncio.to_thread(get, port, without)
        await close(m2)

    run(test)


def test_missing_certificate_file_fails_server_setup_and_is_logged_on_dial(
    member: Files, trusted_ca: Authority
) -> None:
    broken = settings(member, trusted_ca, cert_file="/nonexistent", client_cert_file="/nonexistent")
    with pytest.raises(OSError):
        server_context(broken)

    async def test() -> None:
        m1, m2 = TestMember(1, [], tls=broken), TestMember(2, [Endpoint.tcp("https")], tls=settings(member, trusted_ca))
        await m1.start()
        await m2.start()
        m1.set_peers(m2)
        await poll_until(lambda: bool(m1.recorder.logged(NOT_CONNECTED)))
        assert "no such file" in m1.recorder.logged(NOT_CONNECTED)[0]["error"]
        await close(m1, m2)

    run(test)


def certificate(common_name: str = "", dns: Sequence[str] = (), ip: Sequence[str] = ()) -> Certificate:
    subject = ((("commonName", common_name),),) if common_name else ()
    names = [("DNS", name) for name in dns] + [("IP Address", address) for address in ip]
    return {"subject": subject, "subjectAltName": tuple(names)}


@pytest.mark.parametrize(
    ("dns", "ip", "allowed", "is_accepted"),
    [
        (["a.example"], [], "a.example", True),
        (["A.Example."], [], "a.example", True),
        (["*.example"], [], "a.example", True),
        (["*.example"], [], "b.a.example", False),
        (["*.example"], [], "example", False),
        (["*.example"], [], ".example", False),
        (["a.example"], [], "b.example", False),
        ([], ["192.0.2.1"], "192.0.2.1", True),
        ([], [], "a.example", False),
    ],
)
def test_allowed_hostnames_match_dns_wildcard_and_ip_sans(
    dns: list[str], ip: list[str], allowed: str, is_accepted: bool
) -> None:
    guard = PeerPolicy(hosts=("z.other", allowed))
    assert (guard.rejection_reason([certificate(dns=dns, ip=ip)]) is None) is is_accepted


def test_allowed_cns_match_last_common_name_of_certificate() -> None:
    guard = PeerPolicy(common_names=("one", "two"))
    assert guard.rejection_reason([certificate("two")]) is None
    assert (
        guard.rejection_reason([certificate("three")]) == "the certificate's common name is three, which is not allowed"
    )
    assert guard.rejection_reason([certificate()]) == "the certificate's common name is missing, which is not allowed"
    assert guard.rejection_reason([]) is not None
    assert PeerPolicy().rejection_reason([]) is None
    several = {"subject": ((("commonName", "one"),), (("commonName", "three"),))}
    assert guard.rejection_reason([several]) is not None, "the last is the one that counts"


def fake_resolver(records: dict[str, list[str]]) -> Callable[[str], Awaitable[Sequence[str]]]:
    async def resolve(name: str) -> Sequence[str]:
        return records.get(name, [])

    return resolve


DNS = fake_resolver({"a.example": ["192.0.2.1", "2001:db8::1"]})
REVERSE = fake_resolver({"192.0.2.9": ["nine.example"]})


@pytest.mark.parametrize(
    ("dns", "ip", "address", "is_accepted"),
    [
        ([], [], "192.0.2.7", True),  # it names no host at all
        ([], ["192.0.2.7"], "192.0.2.7", True),
        ([], ["192.0.2.7"], "192.0.2.8", False),
        ([], ["<invalid>"], "192.0.2.8", False),
        ([], ["2001:DB8:0:0:0:0:0:7"], "2001:db8::7", True),
        (["a.example"], [], "192.0.2.1", True),
        (["a.example"], ["192.0.2.7"], "2001:db8::1", True),
        (["b.example", "a.example"], [], "192.0.2.1", True),
        (["a.example"], [], "192.0.2.2", False),
        (["*.example"], [], "192.0.2.9", True),
        (["*.other"], [], "192.0.2.9", False),
        (["*.example"], [], "192.0.2.1", False),
    ],
)
def test_client_certificate_sans_must_match_remote_address(
    dns: list[str], ip: list[str], address: str, is_accepted: bool
) -> None:
    rejection = asyncio.run(address_mismatch(certificate(dns=dns, ip=ip), address, DNS, REVERSE))
    assert (rejection is None) is is_accepted


@pytest.mark.slow
def test_revoked_certificate_is_rejected_by_listener_and_dialer(
    member: Files, trusted_ca: Authority, tmp_path: Path
) -> None:
    revoked = tmp_path / "revoked.pem"
    revoked_tls = settings(trusted_ca.certificate("gone"), trusted_ca)
    revoked.write_bytes(trusted_ca.revoked(Path(revoked_tls.cert_file)))
    strict = settings(member, trusted_ca, crl_file=str(revoked))

    async def test() -> None:
        _, m2 = await assert_cannot_connect(revoked_tls, strict)
        await poll_until(lambda: bool(m2.recorder.logged(REJECTED)))
        [line] = m2.recorder.logged(REJECTED)
        assert line["remote-addr"].startswith("127.0.0.1:")
        assert line["error"].endswith(" is revoked")
        m1, _ = await assert_cannot_connect(strict, revoked_tls)
        assert m1.recorder.logged(NOT_CONNECTED)[0]["error"].endswith(" is revoked")

    run(test)


@pytest.mark.slow
def test_new_crl_stops_the_entries_to_only_the_peer_that_it_revokes(
    member: Files, trusted_ca: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "PROBE_INTERVAL_S", 0.01)
    crl = tmp_path / "revoked.pem"
    crl.write_bytes(trusted_ca.revoked())
    stolen = trusted_ca.certificate("stolen")

    async def test() -> None:
        m1 = TestMember(1, [Endpoint.tcp("https")], tls=settings(member, trusted_ca, crl_file=str(crl)))
        m2 = TestMember(2, [Endpoint.tcp("https")], tls=settings(member, trusted_ca))
        m3 = TestMember(3, [Endpoint.tcp("https")], tls=settings(stolen, trusted_ca))
        await start_connected(m1, m2, m3)
        crl.write_bytes(trusted_ca.revoked(stolen.certificate))
        await poll_until(lambda: any(line["error"].endswith(" is revoked") for line in m1.recorder.logged(LOST)))
        assert not m1.connected(m3)
        m1.transport.send([append(1, 3, 0, b"secret"), append(1, 2, 0, b"secret")])
        await poll_until(lambda: bool(m2.recorder.messages))
        assert not m3.recorder.messages
        await close(m1, m2, m3)

    run(test)


@pytest.mark.slow
def test_rotated_peer_certificate_is_used_without_restart(
    member: Files, trusted_ca: Authority, other_ca: Authority
) -> None:
    """A member with an untrusted certificate gets a trusted one, and connects."""
    files = other_ca.certificate("renewed")

    async def test() -> None:
        m1 = TestMember(1, [Endpoint.tcp("https")], tls=settings(files, trusted_ca))
        m2 = TestMember(2, [Endpoint.tcp("https")], tls=settings(member, trusted_ca))
        await m1.start()
        await m2.start()
        m1.set_peers(m2)
        m2.set_peers(m1)
        await poll_until(lambda: bool(m1.recorder.logged(NOT_CONNECTED)) and bool(m2.recorder.logged(NOT_CONNECTED)))
        good = trusted_ca.certificate("renewed")
        files.key.write_bytes(good.key.read_bytes())
        files.certificate.write_bytes(good.certificate.read_bytes())
        await poll_until(lambda: m1.connected(m2) and m2.connected(m1))
        await close(m1, m2)

    run(test)
