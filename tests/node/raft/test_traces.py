"""Traces: whole groups, quorums and configuration changes, each command with its exact output."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.node.raft.traces.format import BadTrace, parse, parse_line
from tests.node.raft.traces.runner import first_difference, trace_files

pytestmark = pytest.mark.live

OWN = Path(__file__).parent / "data"
OTHERS = [Path(folder) for folder in os.environ.get("KVORUM_RAFT_TRACES", "").split(os.pathsep) if folder]


@pytest.mark.parametrize("path", sorted(trace_files(OWN)), ids=lambda path: str(path.relative_to(OWN)))
def test_raft_trace_file_produces_expected_output(path: Path) -> None:
    assert first_difference(path) is None


@pytest.mark.parametrize("folder", OTHERS, ids=str)
def test_external_trace_files_produce_expected_output(folder: Path) -> None:
    paths = list(trace_files(folder))
    assert paths
    assert {str(path): str(difference) for path in paths if (difference := first_difference(path))} == {}


def _folder(tmp_path: Path, text: str) -> Path:
    folder = tmp_path / "quorum"
    folder.mkdir()
    (folder / "one.txt").write_text(text, encoding="utf-8")
    return tmp_path


def _run(folder: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.node.raft.traces", str(folder)]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_trace_runner_reports_first_difference(tmp_path: Path) -> None:
    text = "# a comment\nvote cfg=(1) votes=(y)\n----\nVoteWon\n\nvote cfg=(1) votes=(n)\n----\nVoteWon\n"
    result = _run(_folder(tmp_path, text))
    assert result.returncode == 1
    assert "one.txt: line 6: vote cfg=(1) votes=(n)" in result.stdout
    assert "--- expected\nVoteWon\n--- got\nVoteLost\n" in result.stdout
    assert "0 of 1 passed" in result.stdout


@pytest.mark.slow
def test_trace_runner_passes_folder_of_matching_traces(tmp_path: Path) -> None:
    result = _run(_folder(tmp_path, "vote cfg=(1) votes=(y)\n----\nVoteWon\n"))
    assert result.returncode == 0
    assert "one.txt: passed" in result.stdout


@pytest.mark.slow
def test_trace_runner_fails_on_folder_without_traces(tmp_path: Path) -> None:
    assert _run(tmp_path).returncode == 2


def test_core_assertion_failure_is_reported_as_trace_difference(tmp_path: Path) -> None:
    folder = tmp_path / "interaction"
    folder.mkdir()
    path = folder / "one.txt"
    path.write_text("add-nodes 1 voters=(1) index=2\n----\nok\n\ncompact 1 99\n----\nok\n", encoding="utf-8")
    difference = first_difference(path)
    assert difference is not None
    assert difference.line == 1


class TestFormat:
    def test_trace_command_arguments_are_parsed(self) -> None:
        name, arguments = parse_line("cmd 1 a=b c=(1, 2) d=()")
        assert name == "cmd"
        assert [(argument.key, argument.values) for argument in arguments] == [
            ("1", ()),
            ("a", ("b",)),
            ("c", ("1", "2")),
            ("d", ()),
        ]

    def test_trace_parser_handles_continuation_lines_input_and_blank_output_lines(self) -> None:
        text = "cmd a \\\n  b\nline 1\nline 2\n----\n----\none\n\ntwo\n----\n----\n\nnext\n----\nok\n"
        first, second = parse(text)
        assert (first.positional(), first.input, first.expected) == (["a", "b"], "line 1\nline 2", "one\n\ntwo\n")
        assert (second.name, second.expected) == ("next", "ok\n")

    @pytest.mark.parametrize("text", ["cmd\n", "cmd\n----\n----\nno end\n", "cmd a=(1\n----\nok\n"])
    def test_malformed_trace_is_rejected(self, text: str) -> None:
        with pytest.raises(BadTrace):
            list(parse(text))
