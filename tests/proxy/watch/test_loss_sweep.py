"""The order in which a proxy reviews the watches of an upstream stream after a loss of permission (W24)."""

from types import SimpleNamespace

from kvorum.base.protocol.access_losses import Loss
from kvorum.proxy.watch.loss_sweep import SLICE_WATCHES, LossSweep

COUNT = 3 * SLICE_WATCHES


class Stream:
    """Records the users for whom each watch was reviewed. A slice runs only in `finish`."""

    def __init__(self):
        self.watches = [SimpleNamespace(access_version=0, is_created=True, users=[]) for _ in range(COUNT)]
        self.slices = []
        self.sweep = LossSweep(self.watches, self._on_losses, self.slices.append)

    def _on_losses(self, watch, suspicion):
        watch.users += [name for name in (b"alice", b"bob") if suspicion.ranges_of(name)]

    def finish(self):
        while self.slices:
            self.slices.pop()()

    def reviewed(self):
        return [watch.users for watch in self.watches if watch.users]


def test_watch_with_a_response_is_reviewed_before_its_slice_and_only_once():
    stream = Stream()
    stream.sweep.add(1, [Loss(b"alice")])
    assert len(stream.reviewed()) == SLICE_WATCHES and not stream.watches[0].users
    stream.sweep.review(stream.watches[0])
    assert stream.watches[0].users == [b"alice"]
    stream.finish()
    assert stream.reviewed() == [[b"alice"]] * COUNT


def test_loss_during_a_sweep_reaches_the_watches_that_it_has_passed():
    stream = Stream()
    stream.sweep.add(1, [Loss(b"alice")])
    stream.sweep.add(2, [Loss(b"bob")])
    stream.finish()
    assert stream.reviewed() == [[b"alice", b"bob"]] * COUNT


def test_sweep_ends_when_its_stream_is_opened_again():
    stream = Stream()
    stream.sweep.add(1, [Loss(b"alice")])
    stream.sweep.add(2, [Loss(b"bob")])
    stream.sweep.stop()
    stream.finish()
    assert len(stream.reviewed()) == SLICE_WATCHES
