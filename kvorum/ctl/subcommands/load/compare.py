"""`kvorumctl loadtest --against`: runs locust in short rounds on two targets in turn, until it can decide."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvorum import __version__
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.cli.help import align_columns
from kvorum.ctl.html_pages import page
from kvorum.ctl.session import Session
from kvorum.ctl.subcommands.load.comparison import MIN_PAIRS, Pair, Ratio, Round, Row, Verdict, ratios_of, verdict_of
from kvorum.ctl.subcommands.load.ratio_chart import ratio_cells, ratios_html
from kvorum.locust.catalog import FINE_PERCENTILES
from kvorum.tools.scrape import Sample, http_context, read_metrics, sum_series

EXIT_INTERRUPTED: Final = 130
EXIT_CODES: Final = {Verdict.NOT_SLOWER: 0, Verdict.SLOWER: 3, Verdict.UNDECIDED: 4}

METRICS_TIMEOUT_S: Final = 5.0
_CPU: Final = "process_cpu_seconds_total"
_CALL: Final = "grpc"
_TIMED: Final = (_CALL, "event")


class Target(NamedTuple):
    client_kwargs: Mapping[str, Any]
    environment: Mapping[str, str]
    """Locust's, with the target's credentials."""

    @property
    def name(self) -> str:
        return ",".join(self.client_kwargs["endpoints"])

    def versions(self) -> list[str] | None:
        """The version of each endpoint, or None if the metrics of one cannot be read."""
        metrics = self._read_metrics()
        return None if metrics is None else list(map(_version_in, metrics))

    def cpu_s(self) -> float | None:
        """The CPU time of all endpoints so far, or None if that of one is unknown."""
        seconds = [sum_series(samples, _CPU) for samples in self._read_metrics() or [[]]]
        return sum(seconds) if all(seconds) else None

    def _read_metrics(self) -> list[list[Sample]] | None:
        try:
            context = http_context(self.client_kwargs["tls"])
            return [read_metrics(endpoint, context, METRICS_TIMEOUT_S) for endpoint in self.client_kwargs["endpoints"]]
        except OSError:
            return None


def _version_in(samples: Sequence[Sample]) -> str:
    labels = {sample.name: sample.labels for sample in samples}
    if "kvorum_version" in labels:
        return f"kvorum {labels['kvorum_version']['version']}"
    return f"etcd {labels['etcd_server_version']['server_version']}" if "etcd_server_version" in labels else "unknown"


class Interrupted(Exception):
    pass


class Comparison:
    def __init__(self, session: Session, scenario: str, command: Sequence[str], tested: Target, other: Target) -> None:
        """`command` starts locust for one round. Raises CommandFailed."""
        self._scenario = scenario
        self._command = command
        self._targets = tested, other
        self._max_slowdown = _parse_percentage(session.flags["max-slowdown"])
        self._max_pairs: int = session.flags["max-rounds"]
        if self._max_pairs < MIN_PAIRS:
            raise CommandFailed(f"--max-rounds must be at least {MIN_PAIRS}", EXIT_BAD_ARGUMENTS)
        # Some of a cluster's members do not stand for all of another's.
        self._compares_cpu = len(tested.client_kwargs["endpoints"]) == len(other.client_kwargs["endpoints"])
        self._pairs: list[Pair] = []
        self._warnings: dict[str, None] = {}

    def run(self, report: Path, figures: Path | None, options: Sequence[str]) -> int:
        """Prints and writes the result, and returns the exit code. `options` are those of each round."""
        versions = [target.versions() for target in self._targets]
        try:
            verdict = self._decide()
            outcome = self._describe(verdict)
            code = EXIT_CODES[verdict]
        except Interrupted, KeyboardInterrupt:
            verdict = Verdict.UNDECIDED
            outcome = "interrupted"
            code = EXIT_INTERRUPTED
        ratios = ratios_of(self._pairs)
        if not any(pair[0].cpu_s_per_call and pair[1].cpu_s_per_call for pair in self._pairs):
            cause = "their metrics cannot be read" if self._compares_cpu else "their numbers of endpoints differ"
            self._warnings[f"Warning: the targets' CPU per call is not compared, because {cause}."] = None
        headline = f"{self._scenario}: {outcome}"
        legend = f"Each ratio is of {self._targets[0].name} over {self._targets[1].name}."
        body = ratios_html(ratios, self._max_slowdown)
        report.write_text(page(headline, [legend, *self._warnings], body), encoding="utf-8")
        if figures is not None:
            figures.write_text(json.dumps(self._figures(headline, verdict, ratios, versions, options), indent=1))
        rows = [(name, f"{mean}  ({low} to {high})") for name, mean, low, high in map(ratio_cells, ratios)]
        print(legend, align_columns(rows), *self._warnings, f"Report: {report}", headline, sep="\n", file=sys.stderr)
        return code

    def _decide(self) -> Verdict:
        """The targets take turns in going first, so that a steady drift of the machine cancels out."""
        verdict = Verdict.UNDECIDED
        while verdict is Verdict.UNDECIDED and len(self._pairs) < self._max_pairs:
            order = (1, 0) if len(self._pairs) % 2 else (0, 1)
            rounds = {side: self._run_round(self._targets[side]) for side in order}
            self._pairs.append((rounds[0], rounds[1]))
            ratios = ratios_of(self._pairs)
            verdict = verdict_of(ratios, self._max_slowdown)
            so_far = "".join(f"; {ratio.name} {ratio.mean:.2f}" for ratio in ratios if ratio.decides)
            print(f"Round {len(self._pairs)} of at most {self._max_pairs}{so_far}", file=sys.stderr, flush=True)
        return verdict

    def _describe(self, verdict: Verdict) -> str:
        limit = f"{100 * self._max_slowdown:g}%"
        return {
            Verdict.SLOWER: f"slower by more than {limit}",
            Verdict.NOT_SLOWER: f"not slower by more than {limit}",
            Verdict.UNDECIDED: f"undecided at {limit}: raise --max-rounds or --duration",
        }[verdict]

    def _run_round(self, target: Target) -> Round:
        """Raises Interrupted, and CommandFailed if the round fails, as at a failed call or check."""
        with tempfile.TemporaryDirectory() as directory:
            figures_file = Path(directory, "figures.json")
            files = f"--figures={figures_file}", f"--html={Path(directory, 'report.html')}"
            environment = {**target.environment, FINE_PERCENTILES: "1"}
            cpu_before_s = target.cpu_s() if self._compares_cpu else None
            code, output = _run_locust([*self._command, f"--host={target.name}", *files], environment)
            if code == EXIT_INTERRUPTED or code < 0:
                raise Interrupted
            if code:
                sys.stderr.write(output)
                raise CommandFailed(f"a round on {target.name} has failed, so nothing is compared", min(code, 2))
            cpu_after_s = target.cpu_s() if self._compares_cpu else None
            figures = json.loads(figures_file.read_text())
        self._warnings |= {re.sub(r"\d+% of the run", "a part of a round", line): None for line in figures["warnings"]}
        if cpu_before_s is None or cpu_after_s is None or cpu_after_s <= cpu_before_s:  # a server may have restarted
            return _round_of(figures, None)
        return _round_of(figures, cpu_after_s - cpu_before_s)

    def _figures(
        self,
        headline: str,
        verdict: Verdict,
        ratios: Sequence[Ratio],
        versions: Sequence[Sequence[str] | None],
        options: Sequence[str],
    ) -> dict[str, Any]:
        targets = [
            {"endpoints": target.client_kwargs["endpoints"], "versions": found}
            for target, found in zip(self._targets, versions, strict=True)
        ]
        return {
            "verdict": headline,
            "answer": verdict.value,
            "warnings": list(self._warnings),
            "kvorumctl": __version__,
            "target": targets[0],
            "against": targets[1],
            "options": options,
            "max_slowdown": self._max_slowdown,
            "rounds": len(self._pairs),
            "ratios": [ratio._asdict() for ratio in ratios],
        }


def _parse_percentage(text: str) -> float:
    if not re.fullmatch(r"[0-9]+(\.[0-9]+)?%", text):
        raise CommandFailed(f'--max-slowdown must be a percentage, such as 10%, not "{text}"', EXIT_BAD_ARGUMENTS)
    return float(text[:-1]) / 100


def _round_of(figures: Mapping[str, Any], cpu_s: float | None) -> Round:
    operations = figures["operations"]
    rows = {one["name"]: Row(one["count"], one["p50"], one["p99"]) for one in operations if one["type"] in _TIMED}
    calls = sum(one["count"] for one in operations if one["type"] == _CALL)
    return Round(rows, figures["steps"][0]["calls_per_second"], cpu_s / calls if cpu_s and calls else None)


def _run_locust(command: Sequence[str], environment: Mapping[str, str]) -> tuple[int, str]:
    """Returns its exit code and output."""
    with (
        subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as locust,
        _forwarding_signals(locust) as received,
    ):
        output, _ = locust.communicate()
    return EXIT_INTERRUPTED if received else locust.returncode, output.decode(errors="backslashreplace")


@contextmanager
def _forwarding_signals(locust: subprocess.Popen[bytes]) -> Iterator[list[int]]:
    """Locust cleans up after a signal. It ignores the copy of one that the terminal has sent to both."""
    received: list[int] = []

    def forward(number: int, _frame: object) -> None:
        received.append(number)
        if sys.platform != "win32":
            locust.send_signal(number)

    previous = {number: signal.signal(number, forward) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield received
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
