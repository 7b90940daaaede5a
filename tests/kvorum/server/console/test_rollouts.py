"""The Rollouts page gets what `kvorumctl rollout status` prints, in short steps and with bounded memory."""

import asyncio
from base64 import b64decode

import pytest

from kvorum import errors
from kvorum.base.tenancy.limit_errors import over_limit_text
from kvorum.client.recipes.rollout import Report, Rollout, Versions, digest_of, encode_report, report_key
from kvorum.errors import ApiError, Code, Status
from kvorum.server.console import reader, rollouts
from kvorum.server.console.rollouts import read_rollout
from tests.kvorum.server.console.fake_range import REVISION, FakeRange

PREFIX = b"/config/\xff"
CONFIG = {PREFIX + b"%d" % number: b"" for number in range(reader.PAGE_KEYS + 1)}
DIGEST = digest_of(FakeRange(CONFIG).items)
OVER_RATE = Status(Code.RESOURCE_EXHAUSTED, over_limit_text("shop", "requests_per_second", 5))


def report(agent, applied=DIGEST, error="", renderer="host", prefix=PREFIX):
    return {report_key(agent, renderer): encode_report(Report({prefix: Versions(applied, DIGEST)}, error))}


def fleet(size, applied=DIGEST):
    return {key: value for number in range(size) for key, value in report(f"a{number}", applied).items()}


def read(store, prefix=PREFIX, expected=0):
    return asyncio.run(read_rollout(store.reader(), prefix, expected))


@pytest.mark.parametrize("expected", [0, 1000])
def test_status_equals_that_of_the_command_across_pages(expected):
    reports = fleet(600) | report("a0", "old", renderer="second") | report("z", "old", "bad \x1b <b>")
    reports |= report("other", prefix=b"/web/") | {b"/agents/a1/render/junk": b"{", b"/agents/a1/status": b"{}"}
    store = FakeRange(CONFIG | reports)
    page = read(store, expected=expected)
    assert page["status"] == Rollout(PREFIX).evaluate(DIGEST, FakeRange(reports).items).fields(expected)
    assert [(one["agent"], one["state"]) for one in page["status"]["pending"]] == [("z", "failed"), ("a0", "behind")]
    assert [(b64decode(one["prefix"]), one["reports"]) for one in page["prefixes"]] == [(PREFIX, 602), (b"/web/", 1)]
    assert [request.revision for request in store.requests] == [0, *[REVISION] * 4]
    assert [request.keys_only for request in store.requests] == [True, True, False, False, False]


def test_without_a_prefix_only_the_reports_are_read():
    store = FakeRange(CONFIG | fleet(1))
    assert read(store, b"")["status"] is None
    assert [request.key for request in store.requests] == [b"/agents/"]


def test_long_lists_are_cut_but_counted_and_begin_with_failures():
    reports = fleet(rollouts.MAX_PENDING + 1, "old") | report("z", "old", "bad")
    for number in range(rollouts.MAX_PREFIXES):
        reports |= report("b", renderer=str(number), prefix=b"/%d/" % number)
    page = read(FakeRange(CONFIG | reports))
    status = page["status"]
    assert (len(status["pending"]), status["behind"]) == (rollouts.MAX_PENDING, rollouts.MAX_PENDING + 1)
    assert status["pending"][0]["agent"] == "z"
    assert (len(page["prefixes"]), page["has_more_prefixes"]) == (rollouts.MAX_PREFIXES, True)


def test_event_loop_runs_after_each_page_even_if_the_handler_responds_at_once():
    store = FakeRange(CONFIG | fleet(4 * reader.PAGE_KEYS))

    async def calls_seen():
        task = asyncio.create_task(read_rollout(store.reader(), PREFIX, 0))
        seen = set()
        while not task.done():
            seen.add(len(store.requests))
            await asyncio.sleep(0)
        return seen

    assert asyncio.run(calls_seen()) == set(range(7))


def test_large_values_shrink_the_page_and_a_large_report_still_counts():
    large = {key: value + b" " * reader.MAX_PAGE_BYTES for key, value in fleet(2).items()}
    store = FakeRange(CONFIG | large | report("z"))
    assert read(store)["status"]["headline"] == "3 of 3 agents are current"
    assert store.cancelled > 0


@pytest.mark.parametrize(
    ("failures", "error"),
    [
        ([OVER_RATE] * reader.RATE_LIMIT_RETRIES, None),
        ([OVER_RATE] * (reader.RATE_LIMIT_RETRIES + 1), OVER_RATE),
        ([errors.PERMISSION_DENIED], errors.PERMISSION_DENIED),
    ],
)
def test_only_a_rate_limit_is_waited_out(monkeypatch, failures, error):
    monkeypatch.setattr(reader, "RATE_LIMIT_PAUSE_S", 0)
    store = FakeRange(CONFIG | fleet(1))
    store.failures = list(failures)
    if error is None:
        assert read(store)["status"]["arrived"]
        return
    with pytest.raises(ApiError) as raised:
        read(store)
    assert raised.value.status == error


def test_unanswered_read_is_cancelled_and_reported(monkeypatch):
    monkeypatch.setattr(reader, "CALL_TIMEOUT_S", 0)
    cancelled = []
    hung = reader.Reader(lambda call, *_: call.on_abandon(lambda: cancelled.append(call.is_closed)), None, None)
    with pytest.raises(ApiError, match="has not responded"):
        asyncio.run(read_rollout(hung, PREFIX, 0))
    assert cancelled == [True]
