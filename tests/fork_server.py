"""Starts kvorum's commands by forking an interpreter that has already imported them.

Imports are most of the cost of a member's start or a `kvorumctl` command. `install` changes `subprocess.Popen`, so the
tests are unchanged: the process is their own child, with its own descriptors, environment, signals and exit status.
Any command that a fork could not reproduce is executed as usual, and so are those of tests marked `real_exec`.
"""

import ctypes
import gc
import io
import json
import os
import pkgutil
import resource
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
from functools import partial
from importlib import import_module
from pathlib import Path

ROOT = Path(__file__).parents[1]

PRELOADED = {
    "kvorum.node": (
        "kvorum.node.__main__",
        "kvorum.node.processes.shared_code",
        "kvorum.node.apply.main",
        "kvorum.node.raft.process",
        "kvorum.node.watch.process",
        "kvorum.node.front.process",
        "kvorum.node.remote.remote_http",
        "kvorum.node.front.v2.routes",
        "kvorum.node.apply.v2.machine",
        "encodings.idna",
    ),
    "tests.node.member": ("kvorum.node.__main__", "kvorum.node.processes.shared_code", "tests.node.children"),
    "kvorum.proxy": ("kvorum.proxy.server.command", "kvorum.proxy.server.supervisor", "kvorum.proxy.server.process"),
    "kvorum.gateway": ("kvorum.gateway.command", "kvorum.gateway.process"),
    "kvorum.ctl.command": (
        "kvorum.ctl.command",
        "kvorum.base.cli.main",
        "kvorum.ctl.session",
        "kvorum.ctl.subcommands.*",
        "encodings.idna",
    ),
    "kvorum.utl.command": ("kvorum.utl.*",),
}
"""The modules that are forked, and what their fork servers import first."""

SCRIPTS = {
    str(Path(sys.executable).with_name("kvorumctl")): "kvorum.ctl.command",
    str(Path(sys.executable).with_name("kvorumutl")): "kvorum.utl.command",
}

FORKED_HELPERS = ("kvorum-proxy",)
"""The children that a forked server forks too, instead of starting an interpreter. RocksDB does not survive a fork."""

PR_SET_CHILD_SUBREAPER = 36
MAX_REQUEST_BYTES = 100_000

enabled = True
started_processes = 0
"""How many processes this process has started, by any method."""

_execute_child = subprocess.Popen._execute_child
_servers = {}
_lock = threading.RLock()


def install():
    subprocess.Popen._execute_child = _fork_or_execute
    os.register_at_fork(before=_count_process)
    # Every member with peers would spend 40 ms of its start on the system's CA bundle. Tests bring their own CAs.
    os.environ["SSL_CERT_FILE"] = os.devnull
    os.environ.pop("SSL_CERT_DIR", None)  # No test may pass only because of the caller's CAs.


def _count_process():
    global started_processes
    started_processes += 1


def pids():
    """The pids of this process's fork servers."""
    return [process.pid for process, _ in list(_servers.values())]


def stop():
    """Stops this process's fork servers, which also exit by themselves when it does."""
    while _servers:
        process, channel = _servers.popitem()[1]
        channel.close()
        process.wait()


def _fork_or_execute(popen, *arguments):
    _count_process()
    args, executable, preexec_fn, _, pass_fds, cwd, env, _, _, shell = arguments[:10]
    pipes = arguments[10:16]
    _, gid, gids, uid, umask, new_session, process_group = arguments[16:]
    env = {os.fsdecode(name): os.fsdecode(value) for name, value in (os.environ if env is None else env).items()}
    cwd = str(cwd or Path.cwd())
    is_plain = not (executable or preexec_fn or pass_fds or shell) and (gid, gids, uid, umask) == (None, None, None, -1)
    module, flags = _parse(args) if enabled and is_plain else ("", [])
    shadows_kvorum = Path(cwd) != ROOT and Path(cwd, "kvorum").exists()
    fd_limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    request = json.dumps([flags, env, cwd, fd_limits, new_session, process_group]).encode() if module else b""
    if not module or shadows_kvorum or len(request) > MAX_REQUEST_BYTES or _startup(env) != _startup(os.environ):
        return _execute_child(popen, *arguments)
    streams = [fd if fd != -1 else inherited for inherited, fd in enumerate((pipes[0], pipes[3], pipes[5]))]
    popen.pid = _fork(module, request, streams)
    popen._child_created = True
    popen._close_pipe_fds(*pipes)
    return None


def _parse(args):
    """(module, flags) of a command that has a fork server, else an empty module."""
    words = [os.fsdecode(word) for word in args] if isinstance(args, list | tuple) else [""]
    if words[0] in SCRIPTS:
        return SCRIPTS[words[0]], words[1:]
    if words[1:2] == ["-P"]:
        del words[1]
    if words[:2] == [sys.executable, "-m"] and words[2] in PRELOADED:
        return words[2], words[3:]
    return "", []


def _startup(env):
    """The variables that are read before a program's first line runs. A fork server has the repository on its path."""
    prefixes = ("PYTHON", "LD_", "LC_", "LANG", "MALLOC_", "OPENSSL_", "PROTOCOL_BUFFERS_")
    return {item for item in env.items() if item[0].startswith(prefixes)} - {("PYTHONPATH", str(ROOT))}


def _fork(module, request, streams):
    prctl = ctypes.CDLL(None).prctl
    with _lock:
        if module not in _servers:
            ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with theirs:
                command = [sys.executable, "-m", __name__, module]
                _servers[module] = subprocess.Popen(command, stdin=theirs, stdout=subprocess.DEVNULL, cwd=ROOT), ours
        channel = _servers[module][1]
        # The server forks twice, and this process adopts the orphan.
        prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            socket.send_fds(channel, [request], streams)
            pid = channel.recv(20)
        finally:
            prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
    assert pid, f"the fork server of {module} has exited"
    return int(pid)


def _preload(module):
    from kvorum.base.runtime import pinned_code
    from kvorum.base.runtime.lazy_imports import defer_unused_imports

    gc.disable()
    defer_unused_imports()
    # Copying all sources and comparing them again is a third of a member's start. A fork's code is already imported.
    pinned_code.is_code_replaced = lambda: False
    for name in PRELOADED[module]:
        package = import_module(name.removesuffix(".*"))
        for child in pkgutil.walk_packages(package.__path__, name[:-1]) if name.endswith(".*") else ():
            import_module(child.name)
    if "kvorum.node.__main__" in PRELOADED[module]:
        import_module("kvorum.node.flags").parse(["kvorum"], {}, Path.read_bytes)  # compiles its regular expressions
    if module in ("kvorum.node", "kvorum.proxy", "kvorum.gateway"):
        pinned_code.pin_code()
    if util := sys.modules.get("multiprocess.util"):
        util.spawnv_passfds = partial(_fork_or_spawn_helper, util.spawnv_passfds)
    for name in (f"{module}.__main__", *SCRIPTS.values()):  # runpy executes these again
        sys.modules.pop(name, None)
    gc.freeze()
    gc.enable()


def _fork_or_spawn_helper(spawn, path, command, passed_fds):
    """A forked helper still gets only its pickled arguments and its own descriptors."""
    if not command[-1].startswith(FORKED_HELPERS):
        return spawn(path, command, passed_fds)
    if pid := os.fork():
        return pid
    status = 1
    try:
        gc.freeze()  # The parent's garbage would close descriptors whose numbers are in use again.
        signal.set_wakeup_fd(-1)
        import_module("kvorum.base.runtime.fork")._close_all_but({0, 1, 2, *passed_fds})
        arguments_fd = passed_fds[-2]
        status = import_module("multiprocess.spawn")._main(arguments_fd, os.dup(arguments_fd))
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(status)


def _serve():
    """Returns only in a forked command, with its arguments."""
    with socket.socket(fileno=os.dup(0)) as channel:
        while True:
            request, streams, _, _ = socket.recv_fds(channel, MAX_REQUEST_BYTES, 3)
            if not request:
                os._exit(0)
            flags, env, cwd, fd_limits, new_session, process_group = json.loads(request)
            pid_reader, pid_writer = os.pipe()
            if (middle := os.fork()) == 0:
                if os.fork() != 0:
                    os._exit(0)
                if new_session:
                    os.setsid()
                if process_group >= 0:
                    os.setpgid(0, process_group)
                os.write(pid_writer, b"%d" % os.getpid())
                os.close(pid_reader)
                os.close(pid_writer)
                _adopt(streams, env, cwd)
                resource.setrlimit(resource.RLIMIT_NOFILE, fd_limits)
                return flags
            os.waitpid(middle, 0)
            for fd in (*streams, pid_writer):
                os.close(fd)
            channel.send(os.read(pid_reader, 20))
            os.close(pid_reader)


def _adopt(streams, env, cwd):
    """Takes over the caller's standard streams, environment and directory."""
    for number, (name, fd) in enumerate(zip(("stdin", "stdout", "stderr"), streams, strict=True)):
        os.dup2(fd, number)
        os.close(fd)
        old = getattr(sys, name)
        raw = io.FileIO(number, "w" if number else "r", closefd=False)
        buffer = io.BufferedReader(raw) if not number else raw if old.write_through else io.BufferedWriter(raw)
        by_line = not old.write_through and (number == 2 or raw.isatty())
        new = io.TextIOWrapper(buffer, old.encoding, old.errors, "\n", by_line, old.write_through)
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)
    os.environ.clear()
    os.environ.update(env)
    time.tzset()
    os.chdir(cwd)


if __name__ == "__main__":
    _module = sys.argv[1]
    _preload(_module)
    sys.argv[1:] = _serve()
    runpy.run_module(_module, run_name="__main__", alter_sys=True)
