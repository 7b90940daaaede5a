"""A server that requires client certificates (mTLS)."""

from contextlib import closing

from loadtest.harness.launcher import Server


def secure_server(kind, folder, server_files, ca_file):
    """A server that presents `server_files` and accepts clients signed by a CA in `ca_file`."""
    server = Server(kind, folder)
    server.flags |= {
        "listen-client-urls": f"https://{server.address}",
        "advertise-client-urls": f"https://{server.address}",
        "cert-file": str(server_files.certificate),
        "key-file": str(server_files.key),
        "trusted-ca-file": str(ca_file),
        "client-cert-auth": "true",
    }
    return closing(server)
