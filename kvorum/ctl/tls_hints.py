"""Names the flags that a connection error calls for, and warns of a certificate that will cause one."""

import sys
from functools import cache
from typing import Final

_CLOSED: Final = ("connection closed by the server", "closed connection without response", "connection reset by peer")
"""A TLS listener just closes a plain-text connection."""


def tls_hint(error: str, prefix: str = "") -> str:
    """Empty for other errors. `prefix` is that of the cluster's flags, such as "to-"."""
    error, ca, identity = error.lower(), f"--{prefix}cacert", f"--{prefix}cert and --{prefix}key"
    if "certificate is not valid for" in error:
        return ""  # the error has the remedy
    if " alert " in error:  # with TLS 1.3 it arrives after the handshake, and so without advice
        from kvorum.base.wire.tls.causes import advice_for  # it loads ssl

        if (advice := advice_for(error)) and advice.lower() not in error:
            return f"The server rejected --{prefix}cert: {advice}."
    if "certificate verify failed" in error:
        return f"Check {ca}, and that the member's certificate names this endpoint."
    if "certificate required" in error:
        return f"The member requires a client certificate (mTLS): pass {identity}."
    if any(text in error for text in _CLOSED):
        return f"If the member uses TLS, pass {ca}, and for mTLS also {identity}."
    return ""


@cache  # a command may create several clients
def warn_of_certificate(ca: str, certificate: str, key: str) -> None:
    from kvorum.base.wire.tls.causes import CLIENT  # they load ssl
    from kvorum.base.wire.tls.checks import known_problem

    if problem := known_problem(CLIENT, certificate, key, ca):
        sys.stderr.write(f"Warning: kvorum's servers reject {certificate}: {problem}\n")
