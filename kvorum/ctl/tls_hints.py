"""Names the flags that a connection error calls for."""

from typing import Final

_CLOSED: Final = ("connection closed by the server", "closed connection without response", "connection reset by peer")
"""A TLS listener just closes a plain-text connection."""


def tls_hint(error: str, prefix: str = "") -> str:
    """Empty for other errors. `prefix` is that of the cluster's flags, such as "to-"."""
    error, ca, identity = error.lower(), f"--{prefix}cacert", f"--{prefix}cert and --{prefix}key"
    if "certificate verify failed" in error:
        return f"Check {ca}, and that the member's certificate names this endpoint."
    if "certificate required" in error:
        return f"The member requires a client certificate (mTLS): pass {identity}."
    if any(text in error for text in _CLOSED):
        return f"If the member uses TLS, pass {ca}, and for mTLS also {identity}."
    return ""
