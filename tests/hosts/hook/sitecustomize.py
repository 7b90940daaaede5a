"""Takes the interfaces in $WITHOUT away from each Python process that has this folder on its path.

$FAILURE is `missing` (no such name or file), `short` (truncated files and structures), `empty`, or an errno's name.
"""

import builtins
import ctypes
import errno
import fcntl
import io
import os
import socket
from fnmatch import fnmatchcase
from importlib import import_module

FAILURE = os.environ["FAILURE"]
CODE = getattr(errno, FAILURE, errno.ENOSYS)
CONTENT = {"short": b"1", "empty": b""}.get(FAILURE)
NAMES = os.environ["WITHOUT"].split()
PATHS = [name for name in NAMES if name.startswith("/")]
IN_EVERY_PYTHON = ("TCP_NODELAY", "SO_KEEPALIVE", "setrlimit")


def fail(*_, **__):
    raise OSError(CODE, os.strerror(CODE))


def intercept(owner, name, matches, instead=fail):
    if original := getattr(owner, name, None):
        setattr(owner, name, lambda *args, **options: (instead if matches(args) else original)(*args, **options))


def reject_constant(name, value):
    if name.startswith(("TCP_", "SO_")):
        option = (socket.IPPROTO_TCP if name.startswith("TCP_") else socket.SOL_SOCKET, value)
        read = fail if CONTENT is None else lambda *_: CONTENT
        intercept(socket.socket, "setsockopt", lambda args: args[1:3] == option)
        intercept(socket.socket, "getsockopt", lambda args: args[1:3] == option, read)
    for prefixes, owner, function, index in (
        (("TIOC", "FION"), fcntl, "ioctl", 1),
        ("F_", fcntl, "fcntl", 1),
        ("SEEK_", os, "lseek", 2),
        ("RWF_", os, "preadv", 3),
        ("AF_", socket.socket, "__init__", 1),
        ("SOCK_", socket.socket, "__init__", 2),
    ):
        if name.startswith(prefixes):
            intercept(owner, function, lambda args, index=index: args[index : index + 1] == (value,))


def libc_function(_library, name):
    if FAILURE == "missing":
        raise AttributeError(name)
    return lambda *_: (ctypes.set_errno(CODE), -1)[1]


def is_hidden(args):
    path = str(args[0]) if args else ""
    if path == "/proc/self/stat" and CONTENT is not None:  # It may be missing, but is required to be complete.
        return path in PATHS
    return path.startswith(("/proc", "/sys")) and any(fnmatchcase(path, f"{pattern}*") for pattern in PATHS)


def fail_path(path, *_, **__):
    code = errno.ENOENT if FAILURE == "missing" else errno.EACCES
    raise OSError(code, os.strerror(code), path)


def open_truncated(_path, mode="r", *_, **__):
    return io.BytesIO(CONTENT) if "b" in mode else io.StringIO(CONTENT.decode())


for module_name, name in (name.split(".") for name in NAMES if name not in PATHS):
    if module_name == "libc":
        intercept(ctypes.CDLL, "__getitem__", lambda args, name=name: args[1] == name, libc_function)
    elif (value := getattr(module := import_module(module_name), name, None)) is not None:
        if callable(value):
            setattr(module, name, fail)
        else:
            reject_constant(name, value)
        if FAILURE == "missing" and name not in IN_EVERY_PYTHON:
            delattr(module, name)

for module in (builtins, io):
    intercept(module, "open", is_hidden, fail_path if CONTENT is None else open_truncated)
if CONTENT is None:
    import_module("shutil")  # It recognizes the following functions by their identity.
    for name in ("open", "stat", "listdir", "scandir"):
        intercept(os, name, is_hidden, fail_path)
print("interfaces removed", flush=True)
