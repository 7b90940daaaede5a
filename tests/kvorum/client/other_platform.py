"""Runs a module without the features that Python lacks on macOS or Windows: `other_platform.py PLATFORM MODULE
ARGS…`."""

import asyncio
import os
import runpy
import select
import signal
import socket
import stat
import sys
from importlib import import_module

LINUX = {
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_QUICKACK TCP_CORK SOCK_NONBLOCK SOCK_CLOEXEC MSG_MORE",
    os: "sched_getaffinity fdatasync posix_fallocate posix_fadvise pidfd_open eventfd pipe2 splice",
}
POSIX = {
    socket: "AF_UNIX TCP_NOTSENT_LOWAT SO_REUSEPORT MSG_DONTWAIT",
    select: "poll POLLIN",
    os: "fork register_at_fork killpg getuid geteuid fchmod setsid O_NONBLOCK O_DIRECTORY O_CLOEXEC",
    signal: "SIGHUP SIGQUIT SIGKILL SIGPIPE SIGALRM SIGWINCH pthread_sigmask setitimer",
}
PRELOADED = "random ssl shutil tempfile getpass urllib.request multiprocessing concurrent.futures.thread dns.resolver"
"""These would import the other system's extension modules."""


def unsupported(*_):
    raise NotImplementedError


def write_to_file(descriptor, data, write=os.write):
    assert not stat.S_ISSOCK(os.fstat(descriptor).st_mode), "os.write on a socket"
    return write(descriptor, data)


async def connect_like_proactor(loop, factory, *arguments, **options):
    protocol = factory()

    class Adapter:
        def __getattr__(self, name):
            return getattr(protocol, name)

        def data_received(self, data):
            protocol.data_received(bytearray(data))

    transport, _ = await asyncio.BaseEventLoop.create_connection(loop, Adapter, *arguments, **options)
    return transport, protocol


def imitate(platform):
    for name in PRELOADED.split():
        import_module(name)
    asyncio.new_event_loop().close()  # asyncio selects the platform's event loop at its first use.
    pair = socket.socketpair
    socket.socketpair = lambda family=socket.AF_UNIX: pair(family)
    is_windows = platform == "win32"
    for module, names in [*LINUX.items(), *(POSIX.items() if is_windows else ())]:
        for name in names.split():
            vars(module).pop(name, None)
    os.process_cpu_count = os.cpu_count  # Python defines it like this where `sched_getaffinity` is missing.
    sys.modules.update(dict.fromkeys(["uvloop", "rocksdict", "zmq", "multiprocess", "bcrypt"]))
    if is_windows:
        sys.modules.update(dict.fromkeys(["termios", "tty", "fcntl", "resource", "pwd", "grp"]))
        os.write = write_to_file
        asyncio.SelectorEventLoop.create_connection = connect_like_proactor
        for name in ("add_signal_handler", "remove_signal_handler", "create_unix_connection"):
            setattr(asyncio.SelectorEventLoop, name, unsupported)
    sys.platform = platform


if __name__ == "__main__":
    _, platform, *sys.argv = sys.argv
    imitate(platform)
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
