"""Runs two one-member clusters and a proxy with two keyspace tenants: `make tenants`. Ctrl-C deletes their data."""

import argparse
import contextlib
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from kvorum.embed import Server, StartError
from ops.local_cluster import client_tool

FILE = """\
clusters:
  - {{name: east, endpoints: ["{east}"]}}
  - {{name: west, endpoints: ["{west}"]}}
"""

GUIDE = """\
east   http://{east}/console/
west   http://{west}/console/
proxy  tenant alpha at 127.0.0.1:{port}, tenant beta at localhost:{port}; {file} lists the clusters

    {tool} --endpoints=127.0.0.1:{port} put greeting hello
    {tool} --endpoints=localhost:{port} get greeting --count-only --write-out=fields
    {tool} --endpoints={east} keyspace move alpha --to={west}
    {tool} --endpoints={west} keyspace list
    {tool} --endpoints=127.0.0.1:{port} get greeting
    {tool} --endpoints={west} keyspace update alpha --requests-per-second=500 --weight=2

Ctrl-C stops the servers and deletes their data.
"""


def run(port: int) -> int:
    """Runs until the proxy exits, and returns its status."""
    tool = client_tool()
    with Server() as east, Server() as west, tempfile.TemporaryDirectory(prefix="kvorum-tenants-") as directory:
        for name, authority in (("alpha", "127.0.0.1"), ("beta", "localhost")):
            create = ["keyspace", "create", name, f"--authority={authority}"]
            subprocess.run([tool, f"--endpoints={east.address}", *create], check=True)
        file = Path(directory, "tenants.yaml")
        file.write_text(FILE.format(east=east.address, west=west.address))
        command = [sys.executable, "-m", "kvorum.proxy", "start", f"--endpoints={east.address}"]
        command += [f"--{flag}=127.0.0.1:{port}" for flag in ("listen-addr", "advertise-client-url")]
        with subprocess.Popen([*command, "--serve-keyspaces", f"--namespaces-file={file}"]) as proxy:
            try:
                print(GUIDE.format(east=east.address, west=west.address, port=port, file=file, tool=tool), flush=True)
                return proxy.wait()
            finally:
                proxy.terminate()
                proxy.wait()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m ops.local_tenants", description=__doc__)
    parser.add_argument("--port", type=int, default=23790, help="the proxy's port (default 23790)")
    port = parser.parse_args().port
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    try:
        with contextlib.suppress(KeyboardInterrupt):
            sys.exit(run(port))
    except (StartError, subprocess.CalledProcessError) as error:
        sys.exit(f"local_tenants: {error}")


if __name__ == "__main__":
    main()
