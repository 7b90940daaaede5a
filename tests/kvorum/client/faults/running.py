"""Programs that contend for the cluster, ours and etcdctl, as processes that can be stopped and killed."""

import json
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

from kvorum import Client, EtcdError
from loadtest.harness.launcher import etcd_tool, wait_until
from tests.clients.etcdctl import environment
from tests.kvorum.client.faults.program import TURNS

ROOT = Path(__file__).parents[4]
END_S = 60.0
NAME = "etcdctl"
PAUSE_S = 0.3
"""Between two processes of etcdctl: to start one takes as much as many turns of ours."""

LOOK_TWICE = """
import os, time
print(os.environ["ETCD_LOCK_KEY"], time.monotonic())
time.sleep(0.05)
print(os.environ["ETCD_LOCK_KEY"], time.monotonic())
"""


class Program:
    """One of ours; `said` is what it has said so far."""

    def __init__(self, face, name, after, addresses):
        self.name = name
        self.said = []
        self.killed = False
        command = [sys.executable, "-m", "tests.kvorum.client.faults.program", face, name, str(after), *addresses]
        self.process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        self._readers = [
            threading.Thread(target=self._read),
            threading.Thread(target=self._read_errors),
        ]
        self.errors = ""
        for reader in self._readers:
            reader.start()

    def _read(self):
        for line in self.process.stdout:
            self.said.append(json.loads(line))

    def _read_errors(self):
        self.errors = self.process.stderr.read()

    def newest(self, *beginning):
        """The last thing it has said that begins so."""
        return next((line for line in reversed(self.said) if line[: len(beginning)] == [*beginning]), None)

    def kill(self):
        self.killed = True
        self.process.kill()
        self.ended()

    def ended(self):
        """Its exit status, once everything that it has said is known."""
        status = self.process.wait(END_S)
        for reader in self._readers:
            reader.join()
        self.process.stdout.close()
        self.process.stderr.close()
        return status

    def close(self):
        if self.process.returncode is None:
            self.kill()


class Programs:
    """Those of ours: half of them block, half use asyncio."""

    def __init__(self, addresses, after, choose):
        self._addresses = addresses
        self._after = after
        self._choose = choose
        self.all = []

    def start(self):
        """One more; it begins with the same revision as the others."""
        face = ("blocking", "asyncio")[len(self.all) % 2]
        addresses = self._choose.sample(self._addresses, len(self._addresses))
        self.all.append(Program(face, f"{face}-{len(self.all) + 1}", self._after, addresses))

    @property
    def living(self):
        return [program for program in self.all if not program.killed]

    def go_on(self):
        """Returns when each has been told of something new, and has had, or seen others have, new turns."""
        conditions = {}
        for program in self.living:
            before = program.newest("event")
            conditions[program.name] = lambda program=program, before=before: program.newest("event") != before
        for turn in TURNS:
            held = self._held(turn)
            conditions[turn] = lambda turn=turn, held=held: self._held(turn) != held
        missing = list(conditions)

        def all_hold():
            missing[:] = [name for name in missing if not conditions[name]()]
            return not missing

        try:
            wait_until(all_hold, "all to go on", END_S)
        except TimeoutError as error:
            raise TimeoutError(f"{error}: {missing} did not") from None

    def _held(self, turn):
        return [program.newest("held", turn) for program in self.living]

    def close(self):
        for program in self.all:
            program.close()


class GoTurns:
    """etcdctl takes turns with our programs, one process for each turn. Faults may end a turn; then comes the next."""

    def __init__(self, addresses):
        self._addresses = addresses
        self._command = [str(etcd_tool("etcdctl")), f"--endpoints={','.join(addresses)}"]
        self.said = []
        self._end = threading.Event()
        self._processes = {}
        self._threads = [threading.Thread(target=self._take, args=(turn,)) for turn in (self._lock, self._elect)]
        for thread in self._threads:
            thread.start()

    def _take(self, turn):
        while not self._end.wait(PAUSE_S):
            turn()

    def _run(self, *arguments):
        process = subprocess.Popen(
            [*self._command, *arguments],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            env=environment(),
        )
        self._processes[threading.get_ident()] = process
        return process

    def _lock(self):
        """It does not end a command whose lease has, so that must live long enough: 10 s, unless it is told others."""
        with self._run("lock", "lock", "--", sys.executable, "-ISc", LOOK_TWICE) as process:
            for line in process.stdout:
                key, at = line.split()
                self.said.append(("held", "lock", None, key, float(at)))

    def _elect(self):
        with self._run("elect", "term", NAME) as process:
            key = process.stdout.readline().strip()
            began = time.monotonic()
            if process.stdout.readline() and not self._end.wait(0.05):
                ended = time.monotonic()
                if process.poll() is None:  # it ends when it has lost its lease
                    self.said += [("held", "term", None, key, began), ("held", "term", None, key, ended)]
            process.send_signal(signal.SIGINT)
        self._tidy()

    def _tidy(self):
        """A candidate that fails leaves its lease, and others would wait for a minute: nothing sets its time."""
        try:
            with Client(self._addresses) as db:
                for item in db.scan(prefix="term/"):
                    if item.text == NAME:
                        db.revoke_lease(item.lease)
        except EtcdError:
            pass  # after the next turn, then

    def had(self, turn):
        """How many turns."""
        return len({key for _, what, _, key, _ in self.said if what == turn})

    def close(self):
        self._end.set()
        deadline = time.monotonic() + END_S
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
            if thread.is_alive():
                self._processes[thread.ident].kill()
                thread.join()
