"""`make-mirror` between two servers: copying, prefix mapping, resuming and the final comparison."""

import asyncio
import itertools
import re

import pytest

from kvorum import AsyncClient, Client
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.client.values import KeyValue
from kvorum.ctl.subcommands.copying.mirror import Batch, KeyMapping, Mirror, MirrorOptions, differences
from loadtest.harness.launcher import wait_until
from tests.clients.etcdctl import RunningCommand
from tests.fakes import Terminal
from tests.kvorum.ctl.in_process import ctl
from tests.kvorum.ctl.side_by_side import ETCDCTL, KVORUMCTL, run
from tests.servers import start_etcd, start_kvorum
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live


@pytest.fixture(scope="module")
def servers():
    with start_etcd() as source, start_kvorum() as mirror:
        yield source, mirror


@pytest.fixture
def clients(servers):
    """Clients of the source and the mirror, both empty."""
    with Client(servers[0].address) as source, Client(servers[1].address) as mirror:
        for side in (source, mirror):
            side.delete(prefix="")
        yield source, mirror


def keys(client, prefix=""):
    return {item.name: item.text for item in client.scan(prefix=prefix) if not item.name.startswith("kvorumctl/")}


def mirror_once(servers, *flags):
    return run(KVORUMCTL, servers[0], f"make-mirror --once {' '.join(flags)} {servers[1].address}")


@pytest.mark.parametrize(
    ("flags", "names"),
    [
        ([], {"a/1": "1", "a/2": "2", "b": "3"}),
        (["--prefix=a/"], {"a/1": "1", "a/2": "2"}),
        (["--prefix=a", "--dest-prefix=m/"], {"m//1": "1", "m//2": "2"}),
        (["--prefix=a/", "--no-dest-prefix"], {"1": "1", "2": "2"}),
    ],
)
def test_make_mirror_copies_keys_according_to_prefix_flags(servers, clients, flags, names):
    source, mirror = clients
    for name, value in (("a/1", "1"), ("a/2", "2"), ("b", "3")):
        source.put(name, value)
    assert mirror_once(servers, *flags).status == 0
    assert keys(mirror) == names


@pytest.mark.slow
def test_second_make_mirror_run_writes_only_changed_keys(servers, clients):
    source, mirror = clients
    for number in range(300):
        source.put(f"k{number}", "1")
    mirror_once(servers)
    before = mirror.get("k7").mod_revision
    source.put("k8", "2")
    assert mirror_once(servers).status == 0
    assert mirror.get("k7").mod_revision == before
    assert mirror.get("k8").text == "2"


def test_make_mirror_shows_progress_bars_on_a_terminal(servers, clients):
    """The fake clock advances one second per reading, so that the bars appear immediately."""
    source, _ = clients
    for number in range(3):
        source.put(f"k{number}", "1")
    terminal, seconds = Terminal(), itertools.count()

    def bar(label, total):
        return ProgressBar(label, total, file=terminal, now=lambda: next(seconds))

    async def run_mirror():
        options = MirrorOptions(
            KeyMapping(b"", b""), revision=0, max_ops=128, resume=False, leases=False, once=False, check=True
        )
        async with AsyncClient(servers[0].address) as source_client, AsyncClient(servers[1].address) as mirror_client:
            mirror = Mirror(source_client, mirror_client, options, bar)
            running = asyncio.ensure_future(mirror.run())
            while "following" not in mirror.progress.label or mirror.written < 3:
                await asyncio.sleep(0.01)
            await source_client.put("k3", "1")
            while "4 changes" not in mirror.progress.label:
                await asyncio.sleep(0.01)
            mirror.progress.advance(0)
            running.cancel()
            assert await mirror.check() == 0
            mirror.progress.close()

    asyncio.run(asyncio.wait_for(run_mirror(), 60))
    drawn = [text for text in terminal.getvalue().split("\r\x1b[K") if text]
    parts = [" ".join(text.split()[::2]) for text in drawn]
    assert parts[:3] == ["copying 33%", "copying 67%", "copying 100%"]
    assert drawn[3].startswith("following, 4 changes written 0:")
    assert parts[4:] == ["comparing 25%", "comparing 50%", "comparing 75%", "comparing 100%"]
    assert terminal.getvalue().endswith("\r\x1b[K")


def test_make_mirror_fails_if_destination_has_extra_keys(servers, clients):
    source, mirror = clients
    source.put("a", "1")
    mirror.put("stranger", "1")
    result = mirror_once(servers)
    assert (result.status, result.error[:17]) == (1, "Error: 1 keys of ")


@pytest.mark.slow
def test_make_mirror_follows_changes_and_resumes_after_restart(servers, clients):
    source, mirror = clients
    source.put("a", "1")
    arguments = ("make-mirror", "--resume", "--check", servers[1].address)
    with RunningCommand(servers[0], *arguments, program=KVORUMCTL) as running:
        wait_until(lambda: keys(mirror) == {"a": "1"}, "the copy")
        source.delete("a")
        source.put("b", "2")
        wait_until(lambda: keys(mirror) == {"b": "2"}, "the changes")
        assert running.interrupt() == 0
    source.put("c", "3")
    source.delete("b")  # a copy would not see that
    mirror.put("mine", "stays")
    with RunningCommand(servers[0], *arguments, program=KVORUMCTL) as running:
        wait_until(lambda: keys(mirror) == {"c": "3", "mine": "stays"}, "the missed changes")
        assert running.interrupt() == 1  # since that key is not in the source


def test_check_after_interrupt_includes_the_transaction_in_flight(servers, clients):
    source, _ = clients
    after = source.put("a", "1").revision
    source.put("b", "2")

    async def run_mirror():
        options = MirrorOptions(
            KeyMapping(b"b", b"b"), revision=after + 1, max_ops=128, resume=False, leases=False, once=False, check=True
        )
        async with AsyncClient(servers[0].address) as source_client, AsyncClient(servers[1].address) as mirror_client:
            mirror, call = Mirror(source_client, mirror_client, options), mirror_client.call

            async def interrupt_before_the_response(*arguments):
                reply = await call(*arguments)
                running.cancel()
                await asyncio.sleep(0)
                return reply

            mirror_client.call = interrupt_before_the_response
            running = asyncio.ensure_future(mirror.run())
            await asyncio.wait([running])
            assert running.cancelled()
            return await mirror.check(), mirror.revision

    assert asyncio.run(asyncio.wait_for(run_mirror(), 60)) == (0, after + 1)


@pytest.mark.slow
def test_make_mirror_recopies_when_its_resume_revision_is_compacted(servers, clients):
    source, mirror = clients
    source.put("p/a", "1")
    source.put("p/b", "1")
    arguments = ("make-mirror", "--resume", "--prefix=p/", servers[1].address)
    with RunningCommand(servers[0], *arguments, program=KVORUMCTL) as running:
        wait_until(lambda: len(keys(mirror)) == 2, "the copy")
        running.interrupt()
    source.delete("p/a")
    source.compact(source.put("p/c", "2").revision)
    mirror.put("other", "stays")
    with RunningCommand(servers[0], *arguments, "--prune", program=KVORUMCTL):
        wait_until(lambda: keys(mirror) == {"p/b": "1", "p/c": "2", "other": "stays"}, "the new copy")


@pytest.mark.slow
@pytest.mark.parametrize("flags", ["--resume", "--resume --once", "--rev={revision}"])
@pytest.mark.parametrize(("key", "reason"), [("own", "not in the source"), ("a", "changed in the mirror")])
def test_mirror_that_missed_a_compaction_stops_instead_of_undoing_a_write(servers, clients, flags, key, reason):
    source, mirror = clients
    revision = source.put("a", "1").revision + 1
    mirror_once(servers, "--resume")
    mirror.put(key, "only here")
    source.put("b", "missed")
    source.compact(source.put("b", "2").revision)
    result = ctl(servers[0], f"make-mirror {flags.format(revision=revision)} {servers[1].address}")
    assert result.status == 1 and f'"{key}": {reason}' in result.errors
    assert "add --prune" in result.errors and "To keep the keys" in result.errors
    assert keys(mirror) == {"a": "1", key: "only here"}
    if "--resume" in flags:
        assert mirror.delete(re.search(r"delete the key (\S+)", result.errors)[1])
    mirror_once(servers, "--resume" if "--resume" in flags else "")
    assert keys(mirror) == {key: "only here", "a": "1", "b": "2"}


@pytest.mark.slow
def test_mirror_that_missed_only_puts_continues_after_a_compaction(servers, clients):
    source, mirror = clients
    source.put("a", "1")
    mirror_once(servers, "--resume")
    source.put("a", "2")
    source.compact(source.put("b", "1").revision)
    with RunningCommand(servers[0], "make-mirror", "--resume", servers[1].address, program=KVORUMCTL):
        wait_until(lambda: keys(mirror) == {"a": "2", "b": "1"}, "the new copy")
        source.delete("a")
        wait_until(lambda: keys(mirror) == {"b": "1"}, "the deletion")


def test_mirrored_lease_keeps_id_and_ttl_and_is_revoked_with_the_source(servers, clients):
    source, mirror = clients
    lease = source.grant_lease(600)
    source.put("leased", "1", lease=lease)
    with RunningCommand(servers[0], "make-mirror", "--leases", servers[1].address, program=KVORUMCTL):
        wait_until(lambda: mirror.get("leased") is not None, "the copy")
        assert mirror.get("leased").lease == lease
        assert mirror.lease_info(lease).granted_ttl == 600
        source.revoke_lease(lease)
        wait_until(lambda: mirror.get("leased") is None, "the key to be deleted")


@pytest.mark.slow
@pytest.mark.parametrize("written", [False, True], ids=["quiet", "written"])
def test_lease_expired_only_at_destination_is_restored_with_its_keys(servers, clients, written):
    """This happens when the mirror is unreachable for longer than the TTL."""
    source, mirror = clients
    with source.lease(600 if written else 8) as lease:
        source.put("leased/a", "1", lease=lease)
        source.put("leased/b", "1", lease=lease)
        source.put("other", "1")
        with RunningCommand(servers[0], "make-mirror", "--leases", servers[1].address, program=KVORUMCTL):
            wait_until(lambda: len(keys(mirror)) == 3, "the copy")
            mirror.revoke_lease(lease.id)
            assert keys(mirror) == {"other": "1"}
            if written:
                source.put("leased/b", "2", lease=lease)
            wait_until(lambda: keys(mirror) == keys(source), "the keys")
            assert {item.lease for item in mirror.scan(prefix="leased/")} == {lease.id}


@pytest.mark.slow
def test_lease_expired_at_destination_between_runs_is_restored(servers, clients):
    source, mirror = clients
    lease = source.grant_lease(600)
    source.put("leased", "1", lease=lease)
    arguments = ("make-mirror", "--resume", "--leases", servers[1].address)
    with RunningCommand(servers[0], *arguments, program=KVORUMCTL) as running:
        wait_until(lambda: len(keys(mirror)) == 1, "the copy")
        running.interrupt()
    mirror.revoke_lease(lease)
    with RunningCommand(servers[0], *arguments, program=KVORUMCTL):
        wait_until(lambda: keys(mirror) == {"leased": "1"}, "the key")
        assert mirror.get("leased").lease == lease
        source.revoke_lease(lease)
        wait_until(lambda: mirror.get("leased") is None, "the key to be deleted")


@pytest.mark.slow
def test_make_mirror_rejects_bad_arguments_like_etcdctl(servers):
    for line in ("make-mirror", "make-mirror a b", "make-mirror --no-dest-prefix --dest-prefix=x 127.0.0.1:1"):
        ours, theirs = (run(program, servers[0], line) for program in (KVORUMCTL, ETCDCTL))
        assert (ours.status, ours.error) == (theirs.status, theirs.error), line


def kv(key, value=b"", lease=0):
    return KeyValue(key, value, 1, 1, 1, lease)


async def async_iter(*items):
    for item in items:
        yield item


def test_mirror_comparison_reports_extra_changed_and_differently_leased_keys():
    async def differing_keys(leases):
        source = async_iter(kv(b"a/1", b"x"), kv(b"a/2", b"x", 7), kv(b"a/4"))
        mirror = async_iter(kv(b"1", b"x"), kv(b"2", b"x"), kv(b"3"), kv(b"kvorumctl/mirror/7"), kv(b"4", b"old"))
        return [name async for name, _ in differences(source, mirror, KeyMapping(b"a/", b""), leases)]

    assert asyncio.run(differing_keys(False)) == [b"3", b"4"]
    assert asyncio.run(differing_keys(True)) == [b"2", b"3", b"4"]


def test_mirror_batch_holds_each_key_once_and_is_limited_in_count_and_size():
    batch = Batch(2)
    assert batch.has_capacity_for(b"a", 10**9)
    batch.add(b"a", kv(b"a"), 0)
    assert not batch.has_capacity_for(b"a", 1)
    assert not batch.has_capacity_for(b"b", 10**9)
    batch.add(b"b", None, 0)
    assert not batch.has_capacity_for(b"c", 1)
    assert len(batch.take()) == 2
    assert batch.has_capacity_for(b"c", 1)


@pytest.mark.slow
def test_make_mirror_once_resumes_with_changes_since_the_last_run(servers, clients):
    source, mirror = clients
    for name in "abc":
        source.put(f"p/{name}", "1")
    flags = ("--resume", "--prefix=p/", "--dest-prefix=m/")
    assert mirror_once(servers, *flags).status == 0
    source.delete("p/a")
    source.put("p/b", "2")
    revision = source.put("p/d", "1").revision
    assert mirror_once(servers, *flags).out.endswith(f"at revision {revision}\n")
    assert keys(mirror) == {"m/b": "2", "m/c": "1", "m/d": "1"}
    source.compact(source.put("p/b", "3").revision)
    assert mirror_once(servers, *flags).status == 0
    assert mirror.get("m/b").text == "3"


def test_make_mirror_once_copies_from_the_given_revision(servers, clients):
    source, mirror = clients
    assert mirror_once(servers, f"--rev={source.put('a', '1').revision}").status == 0
    assert keys(mirror) == {"a": "1"}


@pytest.mark.slow
def test_keys_missing_from_source_are_listed_and_removed_with_prune(servers, clients):
    source, mirror = clients
    source.put("p/a", "1")
    for name in ("other", *(f"p/gone{number:02}" for number in range(22))):
        mirror.put(name, "1")
    with RunningCommand(
        servers[0], "make-mirror", "--once", "--prefix=p/", servers[1].address, program=KVORUMCTL
    ) as running:
        assert running.wait_exited() == 1
    assert '"p/gone19": not in the source\n  and 2 more\n--prune' in running.errors
    assert "cannot be combined" in mirror_once(servers, "--prefix=p/ --prune --no-dest-prefix").error
    assert mirror_once(servers, "--prefix=p/ --prune").status == 0
    assert keys(mirror) == {"other": "1", "p/a": "1"}


@pytest.mark.parametrize("phase", ["copying", "comparing"])
def test_make_mirror_survives_a_compaction_between_two_pages(servers, clients, monkeypatch, phase):
    monkeypatch.setattr("kvorum.client.calls.kv.SCAN_PAGE_KEYS", 2)
    source, mirror = clients
    for name in "abcde":
        source.put(name, "1")
    mirror.put("stranger", "stays")

    class Compacting(ProgressBar):
        def advance(self, amount):
            if self.label == phase and source.delete("a"):
                source.compact(source.put("b", "2").revision)

    async def run_mirror():
        options = MirrorOptions(
            KeyMapping(b"", b""), revision=0, max_ops=128, resume=False, leases=False, once=True, check=True
        )
        async with AsyncClient(servers[0].address) as source_client, AsyncClient(servers[1].address) as mirror_client:
            copy = Mirror(source_client, mirror_client, options, Compacting)
            await copy.run()
            return await copy.check()

    assert asyncio.run(run_mirror()) == 1
    assert keys(mirror) == {"b": "2", "c": "1", "d": "1", "e": "1", "stranger": "stays"}


@pytest.mark.slow
def test_rolled_back_source_overwrites_the_mirror_only_with_prune(servers, clients):
    _, mirror = clients
    with start_kvorum() as server, Client(server.address, timeout=DEADLINE_S) as source:
        source.put("a", "1")
        assert mirror_once((server, servers[1]), "--resume").status == 0
        server.kill()
        server.wipe()
        server.start()
        for flags in ("--resume --once", "--resume"):
            assert (
                "the source is below revision 2"
                in run(KVORUMCTL, server, f"make-mirror {flags} {servers[1].address}").error
            )
        assert keys(mirror) == {"a": "1"}
        assert mirror_once((server, servers[1]), "--resume --prune").status == 0
        assert keys(mirror) == {}


def test_checkpoint_key_is_that_of_earlier_releases():
    assert KeyMapping(b"a/", b"b/").checkpoint_key == b"kvorumctl/mirror/73fa6a019aaa54c7"
