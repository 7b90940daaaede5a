"""The stack sampler, on this process's own CPU time."""

import hashlib
import signal
import sys
import threading
import time
from collections import Counter

import pytest

from kvorum.server.profiling.sampler import MAX_DEPTH, PERIOD_NS, SIGNAL, StackSampler
from kvorum.server.profiling.threads import ThreadTimes
from tests.waiting import DEADLINE_S


@pytest.fixture(autouse=True)
def restore_handler():
    previous = signal.getsignal(SIGNAL)
    yield
    signal.signal(SIGNAL, previous)


def spin(periods):
    end_ns = time.thread_time_ns() + periods * PERIOD_NS
    while time.thread_time_ns() < end_ns:
        sum(range(1000))


def repeat_until_sampled(work, samples, count=1):
    """The kernel checks a CPU timer only at its ticks, which a thread on a busy machine can miss many times."""
    deadline = time.monotonic() + DEADLINE_S
    count += len(samples)
    while len(samples) < count:
        assert time.monotonic() < deadline, "the timer does not fire"
        work()


def by_function(samples):
    totals = Counter()
    for stack, cpu_ns in samples:
        totals[stack[0][0].rpartition(".")[2] if stack else ""] += cpu_ns
    return totals


@pytest.mark.slow
def test_time_goes_to_the_function_that_computes_and_not_to_one_that_waits():
    def wait():
        time.sleep(0.1)

    with StackSampler(sys._getframe()).sampling() as samples:
        spin(50)  # under load the timer fires late, and the time after the last sample has no function
        wait()
    totals = by_function(samples)
    assert totals["spin"] > 0.6 * totals.total()
    assert totals.total() >= 50 * PERIOD_NS
    assert [(f"{__name__}.spin", __file__)] in [[frame[:2] for frame in stack] for stack, _ in samples]


@pytest.mark.slow
def test_long_native_call_counts_in_full():
    def native():
        hashlib.pbkdf2_hmac("sha256", b"password", b"salt", 300_000)

    with StackSampler(sys._getframe()).sampling() as samples:
        before_ns = time.thread_time_ns()
        repeat_until_sampled(native, samples)
        used_ns = time.thread_time_ns() - before_ns
    assert by_function(samples)["native"] > 0.9 * used_ns


def test_signal_during_the_handler_does_not_take_the_sample(monkeypatch):
    sampler = StackSampler(sys._getframe())
    take_cpu_ns, signals = sampler._take_cpu_ns, [SIGNAL]

    def interrupted():
        if signals:
            signal.raise_signal(signals.pop())
        return take_cpu_ns()

    monkeypatch.setattr(sampler, "_take_cpu_ns", interrupted)
    with sampler.sampling() as samples:
        signal.raise_signal(SIGNAL)
    assert not signals
    assert "interrupted" not in by_function(samples)


@pytest.mark.slow
def test_native_time_before_a_callback_goes_to_the_caller():
    """An event loop's own work would otherwise appear in the first line of its callbacks."""

    def callback(_result):
        pass

    def loop():
        list(map(callback, map(sum, [range(200_000)] * 50)))

    with StackSampler(sys._getframe()).sampling() as samples:
        repeat_until_sampled(loop, samples, 10)
    totals = by_function(samples)
    assert totals["loop"] > 4 * totals["callback"]


def test_deep_stack_is_truncated():
    def descend(depth):
        return descend(depth - 1) if depth else repeat_until_sampled(lambda: spin(1), samples)

    with StackSampler(sys._getframe()).sampling() as samples:
        descend(2 * MAX_DEPTH)
    assert max(len(stack) for stack, _ in samples) == MAX_DEPTH


def test_no_signal_arrives_after_sampling():
    with StackSampler(None).sampling():
        spin(2)
    received = []
    signal.signal(SIGNAL, lambda *_: received.append(True))
    spin(3)
    assert not received


def test_thread_that_has_exited_keeps_its_name_and_polled_time():
    times = ThreadTimes("test", None)
    thread = threading.Thread(target=lambda: (spin(8), times.poll()), name="worker")
    thread.start()
    thread.join()
    times.poll()
    (used,) = [used for used in times.used() if used.thread == "worker"]
    assert used.process == "test"
    assert used.cpu_ns >= 5 * PERIOD_NS
