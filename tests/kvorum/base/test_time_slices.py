"""Time slices among tenants."""

from kvorum.base.tenancy.time_slices import SLICE_S, TimeShare, TimeSlices


class Loop:
    def __init__(self):
        self.time, self.soon, self.log = 0.0, [], []
        self.slices = TimeSlices(self.soon.append, lambda: self.time)

    def work(self, name, steps):
        for _ in range(steps):
            self.time += 0.6 * SLICE_S
            self.log.append(name)
            yield

    def iterate(self):
        soon, self.soon[:] = list(self.soon), []
        for callback in soon:
            callback()
        self.log.append("|")


def test_busy_tenants_alternate_with_one_slice_per_iteration():
    loop = Loop()
    shares = {name: TimeShare(loop.slices) for name in "ab"}
    for name, share in shares.items():
        share.run(loop.work(name, 5))
    shares["a"].run(loop.work("A", 1))
    while loop.soon:
        loop.iterate()
    assert "".join(loop.log).rstrip("|") == "aabbaa|bb|aA|b"


def test_quiet_tenant_runs_at_once_beside_busy_one():
    loop = Loop()
    busy, quiet = TimeShare(loop.slices), TimeShare(loop.slices)
    busy.run(loop.work("b", 1000))
    for number in range(1, 20):
        for _ in range(10):
            loop.iterate()
        quiet.run(loop.work("q", 1))
        assert (loop.log.count("q"), quiet.must_wait, busy.must_wait) == (number, False, True)


def test_deferred_callback_waits_for_next_iteration():
    loop = Loop()
    TimeShare(loop.slices).defer(lambda: loop.log.append("d"))
    assert not loop.log
    loop.iterate()
    assert loop.log == ["d", "|"]
