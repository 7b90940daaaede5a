"""TLS contexts from files, with the ALPN names of gRPC and HTTP/1.1."""

import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, Self

from kvorum.wire.tls.files import load_ca_bundle, load_pair, reason
from kvorum.wire.tls.guard import NOBODY_REFUSED, Certificate, Guard

VERSIONS: Final = {"TLS1.2": ssl.TLSVersion.TLSv1_2, "TLS1.3": ssl.TLSVersion.TLSv1_3}
"""Keyed by flag value."""


class HandshakeFailed(ssl.SSLError):
    """One side rejected the other. `alert` must still be sent to the peer: event loops close the connection first."""

    def __init__(self, text: str, alert: bytes = b"") -> None:
        super().__init__(1, text)
        self.alert = alert


class GuardedSession(ssl.SSLObject):
    """A TLS session for event loops, with the peer check."""

    outgoing: ssl.MemoryBIO

    def do_handshake(self) -> None:
        """Raises HandshakeFailed if the peer is rejected."""
        try:
            super().do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise
        except ssl.SSLError as error:
            raise HandshakeFailed(reason(error), self.outgoing.read()) from error
        _check(self)


class GuardedSocket(ssl.SSLSocket):
    """A blocking TLS socket, with the peer check."""

    def do_handshake(self, block: bool = False) -> None:
        """See GuardedSession."""
        super().do_handshake(block)
        _check(self)


class GuardedContext(ssl.SSLContext):
    """A context that checks each peer's certificate right after the handshake."""

    guard: Guard

    def __new__(cls, protocol: int, guard: Guard) -> Self:
        context = super().__new__(cls, protocol)
        context.guard = guard
        context.sslobject_class = GuardedSession
        context.sslsocket_class = GuardedSocket
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        # As in Go, every certificate of the CA file is a trust anchor. OpenSSL's default requires a self-signed root.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        return context

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *rest: Any, **more: Any) -> ssl.SSLObject:
        """See SSLContext."""
        session = super().wrap_bio(incoming, outgoing, *rest, **more)
        assert isinstance(session, GuardedSession)
        session.outgoing = outgoing
        return session


def _check(session: GuardedSession | GuardedSocket) -> None:
    context = session.context
    assert isinstance(context, GuardedContext)
    guard = context.guard
    if guard is not NOBODY_REFUSED:
        refusal = guard.refusal(_chain(session))
        if refusal is not None:
            raise HandshakeFailed(refusal)


def _chain(session: GuardedSession | GuardedSocket) -> Sequence[Certificate]:
    """The peer's verified certificate chain, leaf first.

    A resumed session retains only the leaf; the rest passed the original handshake, with this same context.
    """
    own = session.getpeercert()
    if not own:
        return ()
    # The public method needs Python 3.13 and returns DER.
    chain = session._sslobj.get_verified_chain()  # type: ignore[union-attr]
    return [certificate.get_info() for certificate in chain] if chain else [own]


def server_context(
    certificate: Path,
    key: Path,
    *,
    client_ca: Path | None = None,
    client_auth: bool = False,
    ciphers: str | None = None,
    versions: tuple[str, str | None] = ("TLS1.2", None),
    guard: Guard = NOBODY_REFUSED,
) -> ssl.SSLContext:
    """A context for a listener. `client_ca` requires client certificates from that CA; `client_auth` without it uses
    the system CA bundle. `guard` then checks the certificate. `versions` is (minimum, maximum).

    Raises UnusableFile, or ssl.SSLError if `ciphers` (OpenSSL syntax, TLS 1.2) selects no cipher.
    """
    context = GuardedContext(ssl.PROTOCOL_TLS_SERVER, guard)
    load_pair(context, certificate, key)
    if client_ca is not None or client_auth:
        context.verify_mode = ssl.CERT_REQUIRED
    if client_ca is not None:
        load_ca_bundle(context, client_ca)
    elif client_auth:
        context.load_default_certs(ssl.Purpose.CLIENT_AUTH)
    _restrict(context, ciphers, versions)
    context.set_alpn_protocols(["h2", "http/1.1"])
    return context


def client_context(
    *,
    ca: Path | None = None,
    certificate: Path | None = None,
    key: Path | None = None,
    verify: bool = True,
    ciphers: str | None = None,
    versions: tuple[str, str | None] = ("TLS1.2", None),
    alpn: Sequence[str] = ("h2",),
    guard: Guard = NOBODY_REFUSED,
) -> ssl.SSLContext:
    """A context for a channel. `ca` defaults to the system CA bundle; without `verify`, any certificate is accepted.

    Raises the same errors as `server_context`.
    """
    context = GuardedContext(ssl.PROTOCOL_TLS_CLIENT, guard)
    if not verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    elif ca is not None:
        load_ca_bundle(context, ca)
    else:
        context.load_default_certs()
    if certificate is not None:
        assert key is not None, "a certificate without its key"
        load_pair(context, certificate, key)
    _restrict(context, ciphers, versions)
    context.set_alpn_protocols(list(alpn))
    return context


def _restrict(context: ssl.SSLContext, ciphers: str | None, versions: tuple[str, str | None]) -> None:
    least, most = versions
    context.minimum_version = VERSIONS[least]
    if most is not None:
        context.maximum_version = VERSIONS[most]
    if ciphers is not None:
        context.set_ciphers(ciphers)
