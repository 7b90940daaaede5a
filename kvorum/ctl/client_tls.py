"""The TLS settings of kvorumctl's clients."""

from kvorum.client.settings import TLS


class ClientTls(TLS):
    __slots__ = ()

    def _warn_if_unusable(self) -> None:
        """Does nothing, because the command prints its own warning (`tls_hints.py`)."""
