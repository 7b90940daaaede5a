"""Files are replaced all together or not at all, whichever step fails, and wherever the renderer is killed."""

import asyncio
import errno
import os
import stat
from contextlib import closing
from itertools import count
from pathlib import PurePosixPath
from unittest.mock import Mock

import pytest

from kvorum.ctl.subcommands.fleet.hooks import Hook, HookFailed
from kvorum.ctl.subcommands.fleet.installation import Installation
from kvorum.ctl.subcommands.fleet.ownership import Ownership
from kvorum.ctl.subcommands.fleet.targets import ITSELF, DirectoryTarget, FileTarget
from tests.waiting import DEADLINE_S, wait_for

WRITING_CALLS = ("open", "fsync", "link", "symlink", "replace", "unlink", "mkdir", "rmdir", "fchmod")


class RecordedHook:
    def __init__(self, *, takes_path=False, fails=False):
        self.takes_path, self.fails, self.runs = takes_path, fails, []

    async def run(self, path=None):
        self.runs.append(path and (path / "a" if path.is_dir() else path).read_bytes())
        if self.fails:
            raise HookFailed("rejected")


class Site:
    """Two files and a directory, of which each version has its own text."""

    def __init__(self, root):
        self.root = root

    def contents(self):
        paths = [self.root / name for name in ("one", "two", "tree/a", "tree/sub/b")]
        return [path.read_bytes() if path.exists() else None for path in paths]

    def installation(self, check=None, reload=None, ownership=Ownership()):  # noqa: B008
        self.targets = [FileTarget(self.root / name, ownership) for name in ("one", "two")]
        self.targets.append(DirectoryTarget(self.root / "tree", ownership))
        return closing(Installation(self.targets, check, reload))

    def apply(self, text, **options):
        async def install_and_reload(installation):
            tree = {PurePosixPath("a"): text, PurePosixPath("sub/b"): text, PurePosixPath("same"): b""}
            wanted = dict(zip(self.targets, ({ITSELF: text}, {ITSELF: text}, tree), strict=True))
            changed = await installation.install(wanted, {})
            await installation.reload()
            return changed

        with self.installation(**options) as installation:
            installation.open()
            return asyncio.run(install_and_reload(installation))

    def leftovers(self):
        names = [path.name for path in self.root.glob(".*/*")] + [path.name for path in self.root.glob(".*-new")]
        return sorted(name.partition("-")[0] for name in names)


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _descriptor: None)
    return Site(tmp_path)


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


def test_new_files_are_private_and_replaced_ones_keep_their_mode(site):
    site.apply(b"old")
    assert [mode_of(site.root / name) for name in ("one", "tree", "tree/a")] == [0o600, 0o700, 0o600]
    for name, mode in (("one", 0o644), ("tree", 0o750), ("tree/a", 0o440)):
        (site.root / name).chmod(mode)
    site.apply(b"new")
    assert [mode_of(site.root / name) for name in ("one", "two", "tree", "tree/a")] == [0o644, 0o600, 0o750, 0o440]
    assert site.apply(b"new", ownership=Ownership(0o640))
    assert [mode_of(site.root / name) for name in ("one", "tree/sub", "tree/same")] == [0o640, 0o750, 0o640]
    assert not site.apply(b"new", ownership=Ownership(0o640))
    assert site.leftovers() == ["files", "journal"]


@pytest.mark.root
def test_replaced_files_keep_their_owner(site):
    site.apply(b"old")
    paths = [site.root / name for name in ("one", "tree", "tree/a")]
    for path in paths:
        os.chown(path, 1234, 5678)
    site.apply(b"new")
    assert {(path.stat().st_uid, path.stat().st_gid) for path in paths} == {(1234, 5678)}


def test_unchanged_files_are_neither_checked_nor_reloaded(site):
    check, reload = RecordedHook(takes_path=True), RecordedHook()
    assert site.apply(b"new", check=check, reload=reload)
    assert not site.apply(b"new", check=check, reload=reload)
    assert (check.runs, reload.runs) == ([b"new"] * 3, [None])


@pytest.mark.parametrize("before", [None, b"old"])
@pytest.mark.parametrize("takes_path", [False, True])
def test_failed_check_keeps_the_last_files(site, takes_path, before):
    if before:
        site.apply(before)
    reload = RecordedHook()
    with pytest.raises(HookFailed):
        site.apply(b"bad", check=RecordedHook(takes_path=takes_path, fails=True), reload=reload)
    assert (site.contents(), reload.runs) == ([before] * 4, [])
    assert set(site.leftovers()) <= {"journal", *(["files"] if before else [])}


def test_failed_reload_is_repeated_after_a_restart(site):
    with pytest.raises(HookFailed):
        site.apply(b"new", reload=RecordedHook(fails=True))
    reload = RecordedHook()
    for _ in range(2):
        assert not site.apply(b"new", reload=reload)
    assert reload.runs == [None]


def interrupt_call(patch, number, interrupt):
    """Calls `interrupt` in place of the call to the file system with this number."""
    numbers = count()

    def counting(call):
        return lambda *args, **options: interrupt() if next(numbers) == number else call(*args, **options)

    for name in WRITING_CALLS:
        patch.setattr(os, name, counting(getattr(os, name)))


def run_until_killed(site, number):
    """Returns whether the child was killed before it had finished."""
    if not (pid := os.fork()):
        code = 2
        try:
            interrupt_call(pytest.MonkeyPatch(), number, lambda: os._exit(1))
            site.apply(b"new", check=RecordedHook(), reload=Hook(f": > {site.root}/reloaded", DEADLINE_S))
            code = 0
        finally:
            os._exit(code)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert code in (0, 1)
    return bool(code)


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("before", [None, b"old"])
@pytest.mark.live
def test_kill_at_any_step_leaves_whole_files_and_the_next_start_completes_or_undoes_the_change(site, before):
    root = site.root
    outcomes = set()
    for number in range(1000):
        site.root = root / str(number)
        site.root.mkdir()
        if before:
            site.apply(before)
        if not run_until_killed(site, number):
            break
        contents = site.contents()
        assert set(contents) <= {before, b"new"} and contents[2] == contents[3]
        reload = RecordedHook()
        with site.installation(reload=reload) as installation:
            installation.open()
            asyncio.run(installation.reload())
        (content,) = set(site.contents())
        assert (content == b"new") == (bool(reload.runs) or (site.root / "reloaded").exists())
        outcomes.add(content)
        site.apply(b"next")
        assert site.contents() == [b"next"] * 4 and site.leftovers() == ["files", "journal"]
    assert outcomes == {before, b"new"} and 30 < number < 999


@pytest.mark.slow
def test_full_disk_at_any_step_keeps_one_version_of_all_files(site):
    def fail():
        failures.append(number)
        raise OSError(errno.ENOSPC, "No space left on device")

    failures = []
    for number in range(1000):
        site.apply(b"old")
        with pytest.MonkeyPatch.context() as patch:
            interrupt_call(patch, number, fail)
            try:
                site.apply(b"new")
            except OSError as error:
                assert error.errno == errno.ENOSPC
        assert len(set(site.contents())) == 1
        if number not in failures:
            break
    assert 30 < number < 999


@pytest.mark.parametrize("create", ["mkdir", "touch", "link"])
def test_directory_of_another_origin_is_never_replaced(site, create):
    path = site.root / "tree"
    path.symlink_to(site.root) if create == "link" else getattr(path, create)()
    with pytest.raises(FileExistsError, match="only a directory that it has created"):
        site.apply(b"new")
    assert site.contents() == [None] * 4


def test_symbolic_link_to_a_file_stays(site):
    (site.root / "real").write_text("old")
    (site.root / "one").symlink_to("real")
    site.apply(b"new")
    assert (site.root / "one").is_symlink() and (site.root / "real").read_text() == "new"


def test_second_renderer_of_a_file_is_rejected(site):
    with site.installation() as first:
        first.open()
        with pytest.raises(OSError, match="Another"):
            site.apply(b"new")


def run_hook(command, path=None, timeout_s=DEADLINE_S):
    asyncio.run(Hook(command, timeout_s).run(path))


@pytest.mark.live
def test_hook_gets_the_path_as_one_word_and_a_failure_quotes_its_last_output(tmp_path):
    path = tmp_path / "a b; $(exit 3)"
    path.write_text("1\n2\n3\n4\n")
    with pytest.raises(HookFailed, match=r"^cat >&2; false exited with 1: 2; 3; 4$"):
        run_hook("cat {} >&2; false", path)


@pytest.mark.live
def test_hook_does_not_wait_for_a_daemon_that_it_has_started(tmp_path):
    os.mkfifo(tmp_path / "fifo")
    run_hook(f"cat {tmp_path}/fifo &")
    (tmp_path / "fifo").write_text("")


@pytest.mark.slow
@pytest.mark.live
def test_hook_that_times_out_is_killed_with_its_children(tmp_path, monkeypatch):
    timeout = Mock(wraps=asyncio.timeout)
    monkeypatch.setattr(asyncio, "timeout", timeout)

    async def time_out_once_started():
        running = asyncio.create_task(Hook(f"sleep 600 & echo $! > {tmp_path}/pid; wait", 1000).run())
        await asyncio.to_thread(wait_for, lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text())
        await asyncio.to_thread(wait_for, lambda: timeout.called)  # the shell may write before its timeout has begun
        loop = asyncio.get_running_loop()
        real_time = loop.time
        loop.time = lambda: real_time() + 1000
        await running

    with pytest.raises(HookFailed, match="timed out after 1000 s"):
        asyncio.run(time_out_once_started())
    status = PurePosixPath("/proc", (tmp_path / "pid").read_text().strip(), "cmdline")

    def has_exited():
        try:
            return not (tmp_path / status).read_bytes()
        except FileNotFoundError, ProcessLookupError:
            return True

    wait_for(has_exited)
