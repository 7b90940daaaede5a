"""Reads the pids, CPU time and memory of a process tree from /proc."""

import contextlib
import os
import signal
import time
from collections import Counter
from pathlib import Path

_LISTENING = "0A"


def _stat(pid: int) -> list[str] | None:
    """/proc/PID/stat after the command's name (proc(5)): [0] state, [1] parent."""
    # `tree` reads this for every process of the machine, and callers poll it. A file object would triple the cost.
    try:
        fd = os.open(f"/proc/{pid}/stat", os.O_RDONLY)
        try:
            return os.read(fd, 4096).rpartition(b")")[2].decode().split()
        finally:
            os.close(fd)
    except FileNotFoundError, ProcessLookupError:
        return None


def is_alive(pid: int) -> bool:
    """Whether `pid` is running; False for a zombie."""
    fields = _stat(pid)
    return fields is not None and fields[0] not in "ZX"


def children(root: int) -> list[int]:
    """The living direct children of `root`, in ascending order of pid."""
    return [pid for pid in tree(root) if pid != root and (fields := _stat(pid)) is not None and int(fields[1]) == root]


def tree(root: int) -> list[int]:
    """`root`, if it is running, and all its running descendants."""
    children_by_parent: dict[int, list[int]] = {}
    for name in os.listdir("/proc"):  # noqa: PTH208
        if name.isdigit() and (fields := _stat(int(name))) is not None and fields[0] not in "ZX":
            children_by_parent.setdefault(int(fields[1]), []).append(int(name))
    pids = [root] if is_alive(root) else []
    todo = [root]
    while todo:
        child_pids = sorted(children_by_parent.get(todo.pop(), []))
        pids += child_pids
        todo += child_pids
    return pids


def send_signal(pid: int, number: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


def cpu_s(root: int) -> float:
    """User and system time of the process tree in seconds, including exited threads.

    Reaped children are excluded, so the difference of two calls is valid only if no process exited in between.
    """
    total = 0.0
    for pid in tree(root):
        with contextlib.suppress(OSError):  # it has just exited
            total += _cpu_ns(pid) / 1e9
    return total


def _cpu_ns(pid: int) -> int:
    # Another process's CPU clock, computed as in clock_getcpuclockid(3). /proc/PID/stat only has ticks of 10 ms.
    return time.clock_gettime_ns((~pid << 3) | 2)


def role_of(pid: int) -> str:
    return Path(f"/proc/{pid}/comm").read_text().removeprefix("kvorum").strip("-: \n0123456789")


def main_thread_cpu_ns(pid: int) -> int:
    """That of all threads on a kernel without CONFIG_SCHED_INFO."""
    main_thread = Path(f"/proc/{pid}/schedstat")
    return int(main_thread.read_text().split()[0]) if main_thread.exists() else _cpu_ns(pid)


def cpu_ns_by_role(root: int) -> Counter[str]:
    """CPU time of the tree by process name. "NAME background" is all other threads, and children that have exited."""
    used: Counter[str] = Counter()
    tick_ns = 10**9 // os.sysconf("SC_CLK_TCK")
    for pid in tree(root):
        with contextlib.suppress(OSError):  # it has just exited
            role = "supervisor" if pid == root else role_of(pid)
            ticks = (_stat(pid) or [])[13:15]  # cutime, cstime
            main_ns = main_thread_cpu_ns(pid)
            used[f"{role} background"] += _cpu_ns(pid) + sum(map(int, ticks)) * tick_ns - main_ns
            used[role] += main_ns
    return used


def page_faults(root: int) -> int:
    """The minor and major page faults of the tree under `root`."""
    return sum(int(fields[7]) + int(fields[9]) for pid in tree(root) if (fields := _stat(pid)) is not None)


def pss_bytes(root: int) -> int:
    """Proportional set size of the tree under `root`: memory shared by n processes counts 1/n in each."""
    return _sum_field(tree(root), "smaps_rollup", "Pss:") * 1024


def own_pss_bytes(pid: int) -> int:
    """That of one process; 0 once it has exited."""
    return _sum_field([pid], "smaps_rollup", "Pss:") * 1024


def socket_queue_bytes(pids: list[int]) -> int:
    """The bytes in the send and receive queues of these processes' IPv4 TCP sockets.

    Connections to their listeners count without a descriptor too: before they are accepted, and after they are closed.
    """
    links = set()
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has just exited
            for fd in os.scandir(f"/proc/{pid}/fd"):
                with contextlib.suppress(FileNotFoundError):  # it has just been closed
                    links.add(os.readlink(fd))  # noqa: PTH115
    # proc_net(5): [1] local address, [3] state, [4] both queues, [9] inode. A listener's queue counts connections.
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    addresses = {row[1] for row in rows if f"socket:[{row[9]}]" in links}
    # The kernel may list a socket twice while others come and go.
    queues = {(row[1], row[2]): row[4] for row in rows if row[1] in addresses and row[3] != _LISTENING}
    return sum(int(size, 16) for both in queues.values() for size in both.split(":"))


def written_bytes(root: int) -> int:
    """Bytes that the tree under `root` has written to storage; 0 on tmpfs."""
    return _sum_field(tree(root), "io", "write_bytes:")


def peak_rss_bytes(pid: int) -> int:
    """The highest resident set size of one process so far; 0 once it has exited."""
    return _sum_field([pid], "status", "VmHWM:") * 1024


def _sum_field(pids: list[int], file: str, field: str) -> int:
    total = 0
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has just exited
            lines = Path(f"/proc/{pid}/{file}").read_text().splitlines()
            total += sum(int(line.split()[1]) for line in lines if line.startswith(field))
    return total


def command_line(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace").strip()
    except FileNotFoundError, ProcessLookupError:
        return "(gone)"
