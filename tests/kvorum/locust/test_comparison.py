"""`kvorumctl loadtest --against`: its statistics on a noisy model, and whole comparisons of real members."""

from collections import Counter
from random import Random

import pytest

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS
from kvorum.base.cli.main import run
from kvorum.ctl.commands import ROOT
from kvorum.ctl.subcommands.load import loadtest
from kvorum.ctl.subcommands.load.comparison import Round, Row, Verdict, _t_quantile, ratios_of, verdict_of
from tests.kvorum.locust.runs import command
from tests.kvorum.locust.throttle import throttled

MAX_PAIRS = 20
TRIALS = 300


def compare(random, latency=1.0, cpu=1.0):
    """The verdict after all looks, with 10 % of noise in each measure of each round."""

    def noisy_round(latency, cpu):
        p50 = latency * random.lognormvariate(0, 0.1)
        return Round({"Put": Row(100, p50, 10 * random.random())}, 1 / p50, cpu * random.lognormvariate(0, 0.1))

    pairs = []
    verdict = Verdict.UNDECIDED
    while verdict is Verdict.UNDECIDED and len(pairs) < MAX_PAIRS:
        pairs.append((noisy_round(latency, cpu), noisy_round(1, 1)))
        verdict = verdict_of(ratios_of(pairs), 0.1)
    return verdict


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize(
    ("slowdown", "wrong", "right"),
    [
        ({}, Verdict.SLOWER, Verdict.NOT_SLOWER),
        ({"latency": 1.25}, Verdict.NOT_SLOWER, Verdict.SLOWER),
        ({"cpu": 1.25}, Verdict.NOT_SLOWER, Verdict.SLOWER),
    ],
)
def test_wrong_verdict_is_rare_across_all_looks(slowdown, wrong, right):
    random = Random(1)
    verdicts = Counter(compare(random, **slowdown) for _ in range(TRIALS))
    print(verdicts)
    assert verdicts[wrong] < 0.05 * TRIALS and verdicts[right] > 0.5 * TRIALS


@pytest.mark.parametrize(("degrees", "expected"), [(1, 31.821), (2, 6.965), (3, 4.541), (9, 2.821), (19, 2.539)])
def test_quantile_matches_the_table(degrees, expected):
    assert _t_quantile(0.99, degrees) == pytest.approx(expected, rel=0.005)


def test_rare_operation_counts_by_its_time_and_unknown_cpu_is_left_out():
    tested, other = (Round({"Get": Row(990, 1, 1), "List": Row(10, ms, ms)}, 1, None) for ms in (200, 100))
    ratios = ratios_of([(tested, other)] * 4)
    assert [ratio.name for ratio in ratios if ratio.decides] == ["p50"]
    assert ratios[0].mean == pytest.approx(1.5, abs=0.01) and verdict_of(ratios, 0.1) is Verdict.SLOWER
    assert verdict_of(ratios_of([(tested, other)] * 3), 0.1) is Verdict.UNDECIDED


@pytest.mark.full
@pytest.mark.live
@pytest.mark.real_exec
@pytest.mark.timed
@pytest.mark.parametrize(("is_tested_slow", "status", "answer"), [(True, 3, "slower"), (False, 0, "not slower")])
def test_throttled_member_is_slower(kvorum_server, tmp_path, is_tested_slow, status, answer):
    options = ("--users=2", "--duration=1s", "--read-ratio=0", "--keys=1", "--value-size=10000", "--min-rate=0")
    with throttled(kvorum_server.address, 400_000) as slow:
        tested, other = (slow, kvorum_server.address) if is_tested_slow else (kvorum_server.address, slow)
        targets = f"--endpoints={tested}", f"--against={other}"
        with command(tmp_path, "mixed_kv", *targets, *options, "--figures=results.json", "--html=r.html") as test:
            test.expect_status(status)
    assert test.figures["answer"] == answer and "--value-size=10000" in test.figures["options"]
    assert test.figures["against"]["versions"][0].startswith("kvorum ")
    assert [ratio["name"] for ratio in test.figures["ratios"]][:2] == ["p50", "CPU per call"]
    assert test.figures["verdict"] in (tmp_path / "r.html").read_text()


@pytest.mark.parametrize(
    ("options", "error"),
    [
        (["--against="], "--against names no endpoint"),
        (["--against= "], "--against names no endpoint"),
        (["--against=,"], "--against names no endpoint"),
        (["--against=other:1", "--against-keyspace="], "empty string is passed to --against-keyspace"),
        (["--against=other:1", "--against-cacert="], "empty string is passed to --against-cacert"),
        (["--against=other:1", "--against-cert=a.crt"], "must both be present"),
        (["--against=other:1", "--against-key=a.key"], "must both be present"),
    ],
)
def test_mistake_in_the_other_target_is_rejected_before_any_round(options, error, monkeypatch, tmp_path, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(loadtest, "_compare", lambda *_: pytest.fail("the comparison has begun"))
    monkeypatch.setattr(loadtest.os, "execve", lambda *_: pytest.fail("a single run has begun"))

    assert run(ROOT, ["loadtest", "mixed_kv", *options]) == EXIT_BAD_ARGUMENTS
    assert error in capsys.readouterr().err
