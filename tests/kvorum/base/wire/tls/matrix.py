"""Generates good and bad certificates as other tools make them, each with the verdicts of kvorum and of Go."""

import codecs
import contextlib
import datetime
import functools
import ipaddress
import itertools
import ssl
import warnings
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID as Usage

from kvorum.base.net.certificates import KeyPair

BOTH, SERVER_ONLY, CLIENT_ONLY, NEITHER = (True, True), (True, False), (False, True), (False, False)
IS_CA = x509.BasicConstraints(ca=True, path_length=None)


class Case(NamedTuple):
    chain: list[KeyPair]
    cas: list[KeyPair]
    ours: tuple[bool, bool] = BOTH
    """Whether it is accepted as a server's and as a client's."""
    go: tuple[bool, bool] | None = BOTH
    """None if that depends on Go's version."""
    cause: str = ""
    """For a difference, text in the manual, and in our explanation if we reject it."""
    host: str = "localhost"
    layout: object = bytes

    def write(self, directory):
        """Returns the paths of the certificate, the key and the CA file."""
        directory.mkdir(exist_ok=True)
        chain, cas = ("".join(pair.certificate_pem for pair in pairs) for pairs in (self.chain, self.cas))
        paths = [directory / name for name in ("cert.pem", "key.pem", "ca.pem")]
        for path, text in zip(paths, (chain, self.chain[0].key_pem, cas), strict=True):
            path.write_bytes(self.layout(text.encode()))
        return paths


def sign(issuer, name, *extensions, hosts=("localhost", "127.0.0.1"), key=None, days=(-1, 9), serial=None, critical=()):
    """It has no key identifiers unless `extensions` has them."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)]) if isinstance(name, str) else name
    start, end = (datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=day) for day in days)
    serial = x509.random_serial_number() if serial is None else serial
    issuer_name = issuer.certificate.subject if issuer else subject
    builder = x509.CertificateBuilder(issuer_name, subject, key.public_key(), serial, start, end)
    if hosts and IS_CA not in extensions:
        extensions += (x509.SubjectAlternativeName(map(_alternative_name, hosts)),)
    for extension in (*extensions, *critical):
        builder = builder.add_extension(extension, critical=extension in critical)
    with warnings.catch_warnings(action="ignore"):  # of the serial number 0
        return KeyPair(builder.sign(issuer.key if issuer else key, hashes.SHA256()), key)


def handshake(listener, dialer, host="localhost", session=None):
    """Returns the server's and the client's session."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = dialer.wrap_bio(to_client, to_server, server_hostname=host, session=session)
    server = listener.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server) * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return server, client


def _alternative_name(host):
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.UniformResourceIdentifier(host) if ":" in host else x509.DNSName(host)


def _key_usage(*bits):
    return x509.KeyUsage(*(bit in bits for bit in range(9)))


def _extension(oid, value):
    return x509.UnrecognizedExtension(x509.ObjectIdentifier(oid), value)


@functools.cache
def cases():
    ca = sign(None, "ca", IS_CA, x509.SubjectKeyIdentifier(b"old"))
    return _forms(ca) | dict(_hosts(ca)) | dict(_layouts(ca))


def _forms(ca):
    def leaf(*extensions, **options):
        return [sign(ca, "leaf", *extensions, **options)], [ca]

    def under(*extensions, name="leaf", hosts=("localhost",), **options):
        middle = sign(ca, "middle", *extensions, **options)
        return [sign(middle, name, hosts=hosts), middle], [ca]

    def rejected(files, verdict=NEITHER):
        return Case(*files, verdict, verdict)

    rsa_key, short_key = (rsa.generate_private_key(65537, bits) for bits in (2048, 1024))
    any_usage = x509.ExtendedKeyUsage([Usage.ANY_EXTENDED_KEY_USAGE])
    namesake = sign(None, "ca", IS_CA, x509.SubjectKeyIdentifier(b"new"))
    renewed = sign(None, "ca", IS_CA, x509.SubjectKeyIdentifier(b"old"), key=ca.key)
    relabelled = sign(None, "ca", IS_CA, x509.SubjectKeyIdentifier(b"new"), key=ca.key)
    key_id = x509.AuthorityKeyIdentifier(b"old", None, None)
    always = x509.AuthorityKeyIdentifier(
        b"old", [x509.DirectoryName(ca.certificate.subject)], ca.certificate.serial_number
    )
    zero, self_signed, chain = sign(None, "zero", IS_CA, serial=0), sign(None, "leaf"), under(IS_CA)[0]
    only_example = x509.NameConstraints([x509.DNSName("example.com")], None)
    return {
        "plain": Case(*leaf()),
        "RSA": Case(*leaf(_key_usage(0, 2), key=rsa_key)),
        "valid beyond 2050": Case(*leaf(days=(-1, 36500))),
        "serial 0": Case([sign(zero, "leaf", serial=0)], [zero]),
        "intermediate": Case(chain, [ca]),
        "trusted intermediate": Case(chain[:1], chain[1:]),
        "trusted self-signed": Case([self_signed], [self_signed]),
        "CA's subject, key identifiers": Case([sign(ca, "ca", key_id, x509.SubjectKeyIdentifier(b"leaf"))], [ca]),
        "two CAs, key identifier": Case(leaf(key_id)[0], [namesake, ca]),
        "two CAs, the first signs": Case(leaf()[0], [ca, namesake]),
        "renewed CA": Case(leaf(key_id)[0], [renewed]),
        "renewed CA beside the old": Case(leaf(always)[0], [renewed, ca]),
        "Kubernetes recipe": Case(*leaf(_key_usage(2, 3), key=rsa_key), SERVER_ONLY, cause="digitalSignature"),
        "Kubernetes recipe, EC": Case(*leaf(_key_usage(2, 3)), SERVER_ONLY, cause="digitalSignature"),
        "only dataEncipherment": Case(*leaf(_key_usage(3)), NEITHER, cause="digitalSignature"),
        "any usage": Case(*leaf(any_usage), NEITHER, cause="anyExtendedKeyUsage"),
        "any usage in a CA": Case(*under(IS_CA, any_usage), NEITHER, cause="anyExtendedKeyUsage"),
        "nsCertType": Case(*leaf(_extension("2.16.840.1.113730.1.1", b"\3\2\6\x40")), SERVER_ONLY, cause="nsCertType"),
        "CA's subject": Case([sign(ca, "ca", x509.SubjectKeyIdentifier(b"leaf"))], [ca], NEITHER, cause="CA's subject"),
        "two CAs": Case(leaf()[0], [namesake, ca], NEITHER, cause="no authority key identifier"),
        "issuer:always": Case(leaf(always)[0], [renewed], NEITHER, cause="issuer:always"),
        "changed key identifier": Case(leaf(key_id)[0], [relabelled], NEITHER, cause="matches no CA"),
        "RSA 1024": Case(*leaf(key=short_key), NEITHER, cause="2048 bits"),
        "constrained common name": Case(
            *under(IS_CA, only_example, name="a.org", hosts=["::1"]), NEITHER, cause="name constraints", host="::1"
        ),
        "host in the common name": Case(
            [sign(ca, "localhost", hosts=())], [ca], BOTH, CLIENT_ONLY, "without DNS names"
        ),
        "common name beside DNS names": rejected(([sign(ca, "localhost", hosts=["other"])], [ca]), CLIENT_ONLY),
        "serverAuth": rejected(leaf(x509.ExtendedKeyUsage([Usage.SERVER_AUTH])), SERVER_ONLY),
        "clientAuth": rejected(leaf(x509.ExtendedKeyUsage([Usage.CLIENT_AUTH])), CLIENT_ONLY),
        "expired": rejected(leaf(days=(-2, -1))),
        "not yet valid": rejected(leaf(days=(1, 2))),
        "expired CA": rejected(under(IS_CA, days=(-2, -1))),
        "another CA": rejected((leaf()[0], [zero])),
        "another CA of that name": rejected((leaf()[0], [namesake])),
        "self-signed": rejected(([self_signed], [ca])),
        "missing intermediate": rejected((chain[:1], [ca])),
        "issued by a leaf": rejected(under()),
        "CA without keyCertSign": rejected(under(IS_CA, _key_usage(0))),
        "constrained host": rejected(under(IS_CA, only_example)),
        "unknown critical extension": rejected(leaf(critical=[_extension("1.2.3.4", b"\5\0")])),
    }


HOSTS = {
    "*.etcd-headless": ["a.etcd-headless", "a.etcd-headless.", "a_b.etcd-headless"],
    "*.example.com": ["A.example.com", "a.example.com.", "a_b.example.com"],
    "*.a_b.example.com": ["x.a_b.example.com"],
    "a.EXAMPLE.com": ["A.example.com", "a.example.com."],
    "etcd-headless": ["etcd-headless"],
    "127.0.0.1": ["127.0.0.1", "::ffff:127.0.0.1"],
    "::1": ["0::1"],
    **{name: [] for name in ("*", "a*.example.com", "*.*.com", "a.*.com", "*.0.0.1")},
}
"""For a name in a certificate, the dialed hosts that it matches. It matches none of the others."""


def _hosts(ca):
    for name, matches in HOSTS.items():
        leaf = sign(ca, "leaf", hosts=[name])
        for host in (*itertools.chain(*HOSTS.values()), "example.com", "a.example.com.org"):
            verdict = BOTH if host in matches else CLIENT_ONLY
            yield f"{name} for {host}", Case([leaf], [ca], verdict, verdict, host=host)
    leaf = sign(ca, "leaf", hosts=["a.example.com."])
    yield "final dot in both", Case([leaf], [ca], host="a.example.com.")
    yield "final dot in the certificate", Case([leaf], [ca], CLIENT_ONLY, CLIENT_ONLY, host="a.example.com")


LAYOUTS = {
    "blank lines": (lambda text: text.replace(b"\n", b"\n\n"), BOTH),
    "blank last line": (lambda text: text.replace(b"\n-----END", b"\n\n-----END"), BOTH),
    "CRLF": (lambda text: text.replace(b"\n", b"\r\n"), BOTH),
    "CRLF and blank lines": (lambda text: text.replace(b"\n", b" \r\n\r\n"), BOTH),
    "comments": (lambda text: text.replace(b"-----BEGIN", "# é\n-----BEGIN".encode()), BOTH),
    "joined": (lambda text: text.replace(b"-\n-", b"--").strip(), None),
    "BOM": (lambda text: text.replace(b"-----BEGIN", codecs.BOM_UTF8 + b"-----BEGIN"), NEITHER),
    "UTF-16": (lambda text: text.decode().encode("utf-16"), NEITHER),
}


def _layouts(ca):
    middle = sign(ca, "middle", IS_CA)
    for name, (layout, go) in LAYOUTS.items():
        cas = [sign(None, "other", IS_CA), ca]
        yield name, Case([sign(middle, "leaf"), middle], cas, BOTH, go, name if go != BOTH else "", layout=layout)
