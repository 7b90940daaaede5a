"""docs/behaviour.md has every rule that code, tests or docs cite, and each of them once."""

import re
from collections import Counter
from pathlib import Path

import pytest

from tests.docs.citations import ROOT, Finder, python_files

PAGE = ROOT / "docs" / "behaviour.md"
ANCHORS = re.findall(r'<a id="([^"]*)"></a>(\S*)', PAGE.read_text())
CODES = [anchor for anchor, _ in ANCHORS]
FINDER = Finder(CODES)


def test_every_code_is_there_once_and_its_anchor_is_the_code() -> None:
    assert [code for code, count in Counter(CODES).items() if count > 1] == []
    assert [pair for pair in ANCHORS if pair[0] != pair[1]] == []


def test_every_cited_rule_is_there() -> None:
    """A code that is missing needs its row in the page; an ordinary word that looks like one, a place in
    `citations.ORDINARY_WORDS`."""
    known = set(CODES)
    cited: set[str] = set()
    missing: list[tuple[str, str]] = []
    for path in (*PAGE.parent.rglob("*.md"), *python_files()):
        codes = set(FINDER.in_text(path.read_text().replace("_", " ")))
        cited |= codes
        if not codes <= known:  # perhaps it is only a name: telling takes 20 times as long
            missing += [(code, place) for code, place in FINDER.in_file(path) if code not in known]
    assert missing == []
    assert len(cited) > 400


@pytest.mark.parametrize(
    ("text", "codes"),
    [
        ("(P12)", "P12"),
        ("W5, W7", "W5 W7"),
        ("# X9: nothing negative", "X9"),
        ('"T18 value <"', "T18"),
        ("(behaviour C12-C15)", "C12 C13 C14 C15"),
        ("T13 to T16", "T13 T14 T15 T16"),
        ("PU2-PU4, CL-3", "PU2 PU3 PU4 CL-3"),
        ("CL-5 to CL-7", "CL-5 CL-6 CL-7"),
        ("a P50 of 3 ms, P99", ""),
        ("TLS1.2, TLS1, P256, P-256, X509, RS256, SHA1, UTF-8, CRC-32C, %C3%A4, K8s, v3.7, S3.1, [A-Z0-9]", ""),
    ],
)
def test_what_is_a_citation(text: str, codes: str) -> None:
    assert sorted(FINDER.in_text(text)) == sorted(codes.split())


def test_in_python_names_are_no_citations_but_those_of_tests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.docs.citations.ROOT", tmp_path)
    path = tmp_path / "module.py"
    path.write_text('T1 = "P1"  # W1\n\n\ndef test_MA14_MA15_the_quota(T2): ...\n')
    places = {"P1": 1, "W1": 1, "MA14": 4, "MA15": 4}
    assert dict(FINDER.in_file(path)) == {code: f"module.py:{line}" for code, line in places.items()}
