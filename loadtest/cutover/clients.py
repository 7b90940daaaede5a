"""Runs the Go clients that write a journal for `check`. They work with any endpoint: member, proxy or gateway."""

import contextlib
import json
import os
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import BinaryIO

from kvorum import TLS
from loadtest.cutover.check import Record
from loadtest.generators.go_load import LoadFailed, build

PREFIX = "app/"


class Clients:
    """Clients that write, read, watch, and hold leases and locks until `finish`. All methods raise LoadFailed."""

    def __init__(self, process: subprocess.Popen[bytes], journal: BinaryIO) -> None:
        self._process = process
        self._journal = journal
        self._records: list[Record] = []

    def advance(self, transactions: int) -> int:
        """Waits for more transactions. Returns a recent revision that all watchers have passed."""
        return self.command("advance", transactions)

    def create_and_delete(self, keys: int) -> int:
        """Returns the one revision that deletes them all."""
        return self.command("delete", keys)

    def finish(self) -> list[Record]:
        """Stops the clients and returns their journal."""
        self.command("finish", 0)
        return self.records()

    def records(self) -> list[Record]:
        """The journal so far."""
        if status := self._process.poll():
            raise LoadFailed(f"the clients exited with status {status}")
        *lines, incomplete = self._journal.read().split(b"\n")
        self._journal.seek(-len(incomplete), os.SEEK_CUR)
        self._records += map(json.loads, lines)
        return self._records

    def command(self, name: str, count: int = 0) -> int:
        assert self._process.stdin is not None and self._process.stdout is not None
        with contextlib.suppress(BrokenPipeError):  # reported below
            self._process.stdin.write(f"{name} {count}\n".encode())
        line = self._process.stdout.readline()
        if not line:
            raise LoadFailed(f"the clients exited with status {self._process.wait()}")
        return int(line)


@contextlib.contextmanager
def running_clients(
    endpoints: Sequence[str], seed: int, *, tls: TLS | None = None, user: str = "", password: str = ""
) -> Iterator[Clients]:
    """PREFIX must be empty, and no other client may write keys."""
    with tempfile.TemporaryDirectory(prefix="kvorum-journal-") as directory:
        flags = {"endpoints": ",".join(endpoints), "seed": seed, "prefix": PREFIX, "user": user, "password": password}
        with running_program([str(build("journal"))], Path(directory, "journal.jsonl"), tls, flags) as clients:
            yield clients


@contextlib.contextmanager
def running_program(
    program: Sequence[str], journal: Path, tls: TLS | None, flags: Mapping[str, object]
) -> Iterator[Clients]:
    """Runs the Go program, or another one with its flags and commands."""
    flags = {**flags, "journal": journal}
    if tls is not None:
        flags |= {"cacert": tls.ca, "cert": tls.certificate, "key": tls.key}
    command = [*program, *(f"--{name}={value}" for name, value in flags.items() if value is not None)]
    with (
        journal.open("w+b") as file,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process,
    ):
        try:
            yield Clients(process, file)
        finally:
            process.kill()
