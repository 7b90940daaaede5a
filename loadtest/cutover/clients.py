"""Runs the Go clients that write a journal for `check`. They work with any endpoint: member, proxy or gateway."""

import contextlib
import json
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from kvorum import TLS
from loadtest.cutover.check import Record
from loadtest.generators.go_load import LoadFailed, build

PREFIX = "app/"


class Clients:
    """Clients that write, read, watch, and hold leases and locks until `finish`. All methods raise LoadFailed."""

    def __init__(self, process: subprocess.Popen[bytes], journal: Path) -> None:
        self._process = process
        self._journal = journal

    def advance(self, transactions: int) -> int:
        """Waits for more transactions. Returns a recent revision that all watchers have passed."""
        return self._command("advance", transactions)

    def create_and_delete(self, keys: int) -> int:
        """Returns the one revision that deletes them all."""
        return self._command("delete", keys)

    def finish(self) -> list[Record]:
        """Stops the clients and returns their journal."""
        self._command("finish", 0)
        with self._journal.open() as lines:
            return [json.loads(line) for line in lines]

    def _command(self, name: str, count: int) -> int:
        assert self._process.stdin is not None and self._process.stdout is not None
        with contextlib.suppress(BrokenPipeError):  # reported below
            self._process.stdin.write(f"{name} {count}\n".encode())
        line = self._process.stdout.readline()
        if not line:
            raise LoadFailed(f"the Go clients exited with status {self._process.wait()}")
        return int(line)


@contextlib.contextmanager
def running_clients(
    endpoints: Sequence[str], seed: int, *, tls: TLS | None = None, user: str = "", password: str = ""
) -> Iterator[Clients]:
    """PREFIX must be empty, and no other client may write keys."""
    with tempfile.TemporaryDirectory(prefix="kvorum-journal-") as directory:
        journal = Path(directory, "journal.jsonl")
        flags = {"endpoints": ",".join(endpoints), "seed": seed, "prefix": PREFIX, "journal": journal}
        flags |= {"user": user, "password": password}
        if tls is not None:
            flags |= {"cacert": tls.ca, "cert": tls.certificate, "key": tls.key}
        command = [str(build("journal")), *(f"-{name}={value}" for name, value in flags.items() if value is not None)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
            try:
                yield Clients(process, journal)
            finally:
                process.kill()
