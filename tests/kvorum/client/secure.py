"""A server that speaks to clients with a certificate alone."""

from contextlib import closing

from loadtest.harness.launcher import Server


def secure_server(kind, folder, shown, trusted):
    """One that shows these files, and lets in whom the authorities in the file `trusted` vouch for."""
    server = Server(kind, folder)
    server.flags |= {
        "listen-client-urls": f"https://{server.address}",
        "advertise-client-urls": f"https://{server.address}",
        "cert-file": str(shown.certificate),
        "key-file": str(shown.key),
        "trusted-ca-file": str(trusted),
        "client-cert-auth": "true",
    }
    return closing(server)
