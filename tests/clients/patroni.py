"""A Patroni node with its own PostgreSQL."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from kvorum.embed.ports import Port
from kvorum.embed.process_group import ProcessGroup
from loadtest.harness import processes
from loadtest.harness.launcher import wait_until

psycopg = pytest.importorskip("psycopg")

SCOPE = "pg"
TTL_S = 20
"""Patroni's minimum."""

UNPRIVILEGED = ["unshare", "--user", "--map-user=65534", "--map-group=65534"] if os.geteuid() == 0 else []
"""PostgreSQL refuses to run as root."""


def postgres_bin_dir():
    """The folder of the newest installed PostgreSQL. Skips the test if none can run."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), key=lambda path: float(path.parts[-3]))
    if not found:
        pytest.skip("PostgreSQL is not installed (Debian: apt-get install postgresql)")
    if subprocess.run([*UNPRIVILEGED, "true"], check=False).returncode:
        pytest.skip("root needs a user namespace to run PostgreSQL")
    return found[-1].parent


class Patroni:
    """`dcs` is the part of the configuration that names the store."""

    def __init__(self, name, directory, bin_dir, dcs):
        self.name = name
        self._resources = contextlib.ExitStack()
        api, self._port = (self._resources.enter_context(Port()).number for _ in range(2))
        self._data = directory / name
        self.log_path = directory / f"{name}.log"
        self._config = directory / f"{name}.yml"
        self._group = None
        timing = {"ttl": TTL_S, "loop_wait": 1, "retry_timeout": 9}
        config = {
            "scope": SCOPE,
            "name": name,
            "restapi": dict.fromkeys(("listen", "connect_address"), f"127.0.0.1:{api}"),
            "bootstrap": {
                "dcs": timing | {"synchronous_mode": True},
                "initdb": ["no-sync", {"locale": "C"}, {"encoding": "UTF8"}],
            },
            "postgresql": {
                **dict.fromkeys(("listen", "connect_address"), f"127.0.0.1:{self._port}"),
                "data_dir": str(self._data),
                "bin_dir": str(bin_dir),
                "pgpass": str(directory / f"{name}.pgpass"),
                "authentication": {role: {"username": role, "password": "p"} for role in ("superuser", "replication")},
                "pg_hba": [f"host {database} all 127.0.0.1/32 md5" for database in ("all", "replication")],
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "parameters": {"unix_socket_directories": "", "fsync": "off", "shared_buffers": "16MB"},
            },
            **dcs,
        }
        self._config.write_text(yaml.safe_dump(config))

    def start(self):
        with self.log_path.open("ab") as log:
            command = [*UNPRIVILEGED, sys.executable, "-m", "patroni", str(self._config)]
            self._group = ProcessGroup(command, os.environ, log)

    def sql(self, statement):
        """The rows of a statement."""
        address = {"host": "127.0.0.1", "port": self._port, "dbname": "postgres", "connect_timeout": 10}
        with psycopg.connect(**address, user="superuser", password="p", autocommit=True) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def is_primary(self):
        try:
            return self.sql("select pg_is_in_recovery()") == [(False,)]
        except psycopg.OperationalError:  # it is down, or starting
            return False

    def kill(self):
        """Simulates the loss of the machine: the leader key stays until it expires."""
        if self._group is not None:
            self._group.kill()
            self._group = None
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # PostgreSQL is not running
                postmaster = int((self._data / "postmaster.pid").read_text().split()[0])  # in a session of its own
                os.kill(abs(postmaster), signal.SIGQUIT)
                wait_until(lambda: not processes.is_alive(abs(postmaster)), "PostgreSQL to exit")

    def close(self):
        self.kill()
        self._resources.close()
