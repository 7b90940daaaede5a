"""What a renderer reports as applied."""

import asyncio
from contextlib import closing
from types import SimpleNamespace

from kvorum import LiveSnapshot
from kvorum.client.recipes.rollout import Progress, Tally, digest_of, report_key
from kvorum.ctl.subcommands.fleet.hooks import HookFailed
from kvorum.ctl.subcommands.fleet.installation import Installation
from kvorum.ctl.subcommands.fleet.ownership import Ownership
from kvorum.ctl.subcommands.fleet.renderer import Pace, Renderer
from kvorum.ctl.subcommands.fleet.targets import ITSELF, FileTarget
from kvorum.tools.log import Log


class Reload:
    fails = False

    async def run(self):
        if self.fails:
            raise HookFailed("rejected")


def test_deleting_a_key_whose_reload_has_failed_arrives_only_with_a_reload(tmp_path):
    items = {}
    source = SimpleNamespace(
        prefix=b"/c/", is_opening=False, is_from_cache=False, snapshot=lambda: LiveSnapshot(dict(items), 1)
    )
    target = FileTarget(tmp_path / "file", Ownership())
    reload = Reload()

    async def progress_with(renderer, keys, *, reload_fails):
        items.clear()
        items.update({key: SimpleNamespace(key=key, value=b"", mod_revision=1) for key in keys})
        reload.fails = reload_fails
        reports = asyncio.Queue()
        running = asyncio.create_task(renderer.run(Pace(0, 0), reports.put_nowait))
        tally = Tally(b"/c/", {digest_of(items.values())})
        tally.add(report_key("agent", "app"), await reports.get())
        running.cancel()
        return tally.summary().agents[0].progress

    async def main(installation):
        outputs = {target: lambda values: {ITSELF: b" ".join(values)}}
        renderer = Renderer([source], outputs, installation, Log(lambda _kind, _text: None), allows_empty=False)
        assert await progress_with(renderer, [b"a"], reload_fails=False) is Progress.CURRENT
        assert await progress_with(renderer, [b"a", b"b"], reload_fails=True) is Progress.FAILED
        assert await progress_with(renderer, [b"a"], reload_fails=True) is Progress.FAILED
        assert await progress_with(renderer, [b"a"], reload_fails=False) is Progress.CURRENT

    with closing(Installation([target], None, reload)) as installation:
        installation.open()
        asyncio.run(main(installation))
