"""`make-mirror` between two servers: what it copies, renames, resumes and finds out at the end."""

import asyncio
import itertools

import pytest

from kvorum import AsyncClient, Client
from kvorum.cli.progress_bar import ProgressBar
from kvorum.client.values import KeyValue
from kvorum.ctl.subcommands.mirror import Batch, KeyMapping, Mirror, MirrorOptions, differences
from loadtest.harness.launcher import wait_until
from tests.clients.etcdctl import Running
from tests.kvorum.cli.test_progress_bar import Terminal
from tests.kvorum.ctl.side_by_side import OURS, THEIRS, run
from tests.servers import start_kvorum, start_reference


@pytest.fixture(scope="module")
def servers():
    with start_reference() as source, start_kvorum() as mirror:
        yield source, mirror


@pytest.fixture
def sides(servers):
    """Clients of the source and the mirror, both empty."""
    with Client(servers[0].address) as source, Client(servers[1].address) as mirror:
        for side in (source, mirror):
            side.delete(prefix="")
        yield source, mirror


def keys(client, prefix=""):
    return {item.name: item.text for item in client.scan(prefix=prefix) if not item.name.startswith("kvorumctl/")}


def once(servers, *flags):
    return run(OURS, servers[0], f"make-mirror --once {' '.join(flags)} {servers[1].address}")


@pytest.mark.parametrize(
    ("flags", "names"),
    [
        ([], {"a/1": "1", "a/2": "2", "b": "3"}),
        (["--prefix=a/"], {"a/1": "1", "a/2": "2"}),
        (["--prefix=a", "--dest-prefix=m/"], {"m//1": "1", "m//2": "2"}),
        (["--prefix=a/", "--no-dest-prefix"], {"1": "1", "2": "2"}),
    ],
)
def test_what_is_copied(servers, sides, flags, names):
    source, mirror = sides
    for name, value in (("a/1", "1"), ("a/2", "2"), ("b", "3")):
        source.put(name, value)
    assert once(servers, *flags).status == 0
    assert keys(mirror) == names


def test_a_second_run_writes_only_what_differs(servers, sides):
    source, mirror = sides
    for number in range(300):
        source.put(f"k{number}", "1")
    once(servers)
    before = mirror.get("k7").mod_revision
    source.put("k8", "2")
    assert once(servers).status == 0
    assert mirror.get("k7").mod_revision == before
    assert mirror.get("k8").text == "2"


def test_a_terminal_is_shown_how_far_it_is(servers, sides):
    """Each look at the clock is a second later here, so that the bars are there at once."""
    source, _ = sides
    for number in range(3):
        source.put(f"k{number}", "1")
    terminal, seconds = Terminal(), itertools.count()

    def bar(label, total):
        return ProgressBar(label, total, file=terminal, now=lambda: next(seconds))

    async def mirrored():
        how = MirrorOptions(
            KeyMapping(b"", b""), revision=0, max_ops=128, resume=False, leases=False, once=False, check=True
        )
        async with AsyncClient(servers[0].address) as here, AsyncClient(servers[1].address) as there:
            mirror = Mirror(here, there, how, bar)
            running = asyncio.ensure_future(mirror.run())
            while "following" not in mirror.progress.label or mirror.written < 3:
                await asyncio.sleep(0.01)
            await here.put("k3", "1")
            while "4 changes" not in mirror.progress.label:
                await asyncio.sleep(0.01)
            mirror.progress.advance(0)
            running.cancel()
            assert await mirror.check() == 0
            mirror.progress.close()

    asyncio.run(asyncio.wait_for(mirrored(), 60))
    drawn = [text for text in terminal.getvalue().split("\r\x1b[K") if text]
    parts = [" ".join(text.split()[::2]) for text in drawn]
    assert parts[:3] == ["copying 33%", "copying 67%", "copying 100%"]
    assert drawn[3].startswith("following, 4 changes written 0:")
    assert parts[4:] == ["comparing 25%", "comparing 50%", "comparing 75%", "comparing 100%"]
    assert terminal.getvalue().endswith("\r\x1b[K")


def test_the_end_tells_of_keys_that_are_not_the_same(servers, sides):
    source, mirror = sides
    source.put("a", "1")
    mirror.put("stranger", "1")
    said = once(servers)
    assert (said.status, said.error[:17]) == (1, "Error: 1 keys of ")


def test_it_follows_and_goes_on_where_it_was(servers, sides):
    source, mirror = sides
    source.put("a", "1")
    arguments = ("make-mirror", "--resume", "--check", servers[1].address)
    with Running(servers[0], *arguments, program=OURS) as running:
        wait_until(lambda: keys(mirror) == {"a": "1"}, "the copy")
        source.delete("a")
        source.put("b", "2")
        wait_until(lambda: keys(mirror) == {"b": "2"}, "the changes")
        assert running.interrupt() == 0
    source.put("c", "3")
    source.delete("b")  # a copy would not see that
    mirror.put("mine", "stays")
    with Running(servers[0], *arguments, program=OURS) as running:
        wait_until(lambda: keys(mirror) == {"c": "3", "mine": "stays"}, "what was missed")
        assert running.interrupt() == 1  # since that key is not in the source


def test_history_that_is_gone(servers, sides):
    source, mirror = sides
    source.put("p/a", "1")
    source.put("p/b", "1")
    arguments = ("make-mirror", "--resume", "--prefix=p/", servers[1].address)
    with Running(servers[0], *arguments, program=OURS) as running:
        wait_until(lambda: len(keys(mirror)) == 2, "the copy")
        running.interrupt()
    source.delete("p/a")
    source.compact(source.put("p/c", "2").revision)
    mirror.put("other", "stays")
    with Running(servers[0], *arguments, program=OURS):
        wait_until(lambda: keys(mirror) == {"p/b": "1", "p/c": "2", "other": "stays"}, "the new copy")


def test_leases_live_as_long_as_those_of_the_source(servers, sides):
    source, mirror = sides
    lease = source.grant_lease(600)
    source.put("leased", "1", lease=lease)
    with Running(servers[0], "make-mirror", "--leases", servers[1].address, program=OURS):
        wait_until(lambda: mirror.get("leased") is not None, "the copy")
        assert mirror.get("leased").lease == lease
        assert mirror.lease_info(lease).granted_ttl == 600
        source.revoke_lease(lease)
        wait_until(lambda: mirror.get("leased") is None, "the end of the key")


@pytest.mark.parametrize("written", [False, True], ids=["quiet", "written"])
def test_leases_that_ended_in_the_mirror_alone_come_back(servers, sides, written):
    """As when it was out of reach for longer than they last."""
    source, mirror = sides
    with source.lease(600 if written else 8) as lease:
        source.put("leased/a", "1", lease=lease)
        source.put("leased/b", "1", lease=lease)
        source.put("other", "1")
        with Running(servers[0], "make-mirror", "--leases", servers[1].address, program=OURS):
            wait_until(lambda: len(keys(mirror)) == 3, "the copy")
            mirror.revoke_lease(lease.id)
            assert keys(mirror) == {"other": "1"}
            if written:
                source.put("leased/b", "2", lease=lease)
            wait_until(lambda: keys(mirror) == keys(source), "the keys")
            assert {item.lease for item in mirror.scan(prefix="leased/")} == {lease.id}


def test_leases_that_ended_between_two_runs_come_back(servers, sides):
    source, mirror = sides
    lease = source.grant_lease(600)
    source.put("leased", "1", lease=lease)
    arguments = ("make-mirror", "--resume", "--leases", servers[1].address)
    with Running(servers[0], *arguments, program=OURS) as running:
        wait_until(lambda: len(keys(mirror)) == 1, "the copy")
        running.interrupt()
    mirror.revoke_lease(lease)
    with Running(servers[0], *arguments, program=OURS):
        wait_until(lambda: keys(mirror) == {"leased": "1"}, "the key")
        assert mirror.get("leased").lease == lease
        source.revoke_lease(lease)
        wait_until(lambda: mirror.get("leased") is None, "the end of the key")


def test_what_is_refused(servers):
    for line in ("make-mirror", "make-mirror a b", "make-mirror --no-dest-prefix --dest-prefix=x 127.0.0.1:1"):
        ours, theirs = (run(program, servers[0], line) for program in (OURS, THEIRS))
        assert (ours.status, ours.error) == (theirs.status, theirs.error), line


def pair(key, value=b"", lease=0):
    return KeyValue(key, value, 1, 1, 1, lease)


async def each(*items):
    for item in items:
        yield item


def test_differences():
    async def found(leases):
        source = each(pair(b"a/1", b"x"), pair(b"a/2", b"x", 7), pair(b"a/4"))
        mirror = each(pair(b"1", b"x"), pair(b"2", b"x"), pair(b"3"), pair(b"kvorumctl/mirror/7"), pair(b"4", b"old"))
        return [name async for name, _ in differences(source, mirror, KeyMapping(b"a/", b""), leases)]

    assert asyncio.run(found(False)) == [b"3", b"4"]
    assert asyncio.run(found(True)) == [b"2", b"3", b"4"]


def test_a_batch_has_a_key_once_and_is_bounded():
    batch = Batch(2)
    assert batch.has_capacity_for(b"a", 10**9)
    batch.add(b"a", pair(b"a"), 0)
    assert not batch.has_capacity_for(b"a", 1)
    assert not batch.has_capacity_for(b"b", 10**9)
    batch.add(b"b", None, 0)
    assert not batch.has_capacity_for(b"c", 1)
    assert len(batch.take()) == 2
    assert batch.has_capacity_for(b"c", 1)


def test_once_resumes_with_the_changes_since_its_last_run(servers, sides):
    source, mirror = sides
    for name in "abc":
        source.put(f"p/{name}", "1")
    flags = ("--resume", "--prefix=p/", "--dest-prefix=m/")
    assert once(servers, *flags).status == 0
    source.delete("p/a")
    source.put("p/b", "2")
    revision = source.put("p/d", "1").revision
    assert once(servers, *flags).out.endswith(f"at revision {revision}\n")
    assert keys(mirror) == {"m/b": "2", "m/c": "1", "m/d": "1"}
    source.compact(source.put("p/b", "3").revision)
    assert once(servers, *flags).status == 0
    assert mirror.get("m/b").text == "3"


def test_once_from_a_revision(servers, sides):
    source, mirror = sides
    assert once(servers, f"--rev={source.put('a', '1').revision}").status == 0
    assert keys(mirror) == {"a": "1"}


def test_deleted_keys_are_named_and_pruned(servers, sides):
    source, mirror = sides
    source.put("p/a", "1")
    for name in ("other", *(f"p/gone{number:02}" for number in range(22))):
        mirror.put(name, "1")
    with Running(servers[0], "make-mirror", "--once", "--prefix=p/", servers[1].address, program=OURS) as running:
        assert running.ended() == 1
    assert '"p/gone19": not in the source\n  and 2 more\n--prune' in running.errors
    assert "cannot be combined" in once(servers, "--prefix=p/ --prune --no-dest-prefix").error
    assert once(servers, "--prefix=p/ --prune").status == 0
    assert keys(mirror) == {"other": "1", "p/a": "1"}


@pytest.mark.parametrize("phase", ["copying", "comparing"])
def test_a_compaction_between_two_pages(servers, sides, monkeypatch, phase):
    monkeypatch.setattr("kvorum.client.calls.kv.SCAN_PAGE_KEYS", 2)
    source, mirror = sides
    for name in "abcde":
        source.put(name, "1")
    mirror.put("stranger", "stays")

    class Compacting(ProgressBar):
        def advance(self, amount):
            if self.label == phase and source.delete("a"):
                source.compact(source.put("b", "2").revision)

    async def mirrored():
        how = MirrorOptions(
            KeyMapping(b"", b""), revision=0, max_ops=128, resume=False, leases=False, once=True, check=True
        )
        async with AsyncClient(servers[0].address) as here, AsyncClient(servers[1].address) as there:
            copy = Mirror(here, there, how, Compacting)
            await copy.run()
            return await copy.check()

    assert asyncio.run(mirrored()) == 1
    assert keys(mirror) == {"b": "2", "c": "1", "d": "1", "e": "1", "stranger": "stays"}


def test_a_rolled_back_source_overwrites_the_mirror_only_with_prune(servers, sides):
    _, mirror = sides
    with start_kvorum() as server, Client(server.address, timeout=30) as source:
        source.put("a", "1")
        assert once((server, servers[1]), "--resume").status == 0
        server.kill()
        server.wipe()
        server.start()
        for flags in ("--resume --once", "--resume"):
            assert (
                "the source is below revision 2" in run(OURS, server, f"make-mirror {flags} {servers[1].address}").error
            )
        assert keys(mirror) == {"a": "1"}
        assert once((server, servers[1]), "--resume --prune").status == 0
        assert keys(mirror) == {}
