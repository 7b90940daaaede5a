"""docs/behaviour.md has every rule that code, tests or docs cite, and each of them once."""

import re
from collections import Counter
from pathlib import Path

import pytest

from tests.docs.citations import ROOT, CitationFinder, python_files

PAGE = ROOT / "docs" / "behaviour.md"
ANCHORS = re.findall(r'<a id="([^"]*)"></a>(\S*)', PAGE.read_text())
CODES = [anchor for anchor, _ in ANCHORS]
FINDER = CitationFinder(CODES)


def test_rule_ids_are_unique_and_match_their_anchors() -> None:
    assert [code for code, count in Counter(CODES).items() if count > 1] == []
    assert [pair for pair in ANCHORS if pair[0] != pair[1]] == []


@pytest.mark.slow
def test_every_cited_rule_id_is_documented() -> None:
    """Add a missing rule to the page, or an ordinary word that looks like a rule id to `citations.ORDINARY_WORDS`."""
    known = set(CODES)
    cited: set[str] = set()
    missing: list[tuple[str, str]] = []
    for path in (*PAGE.parent.rglob("*.md"), *python_files()):
        codes = set(FINDER.in_text(path.read_text().replace("_", " ")))
        cited |= codes
        if not codes <= known:  # it may be an identifier; tokenizing takes 20 times as long
            missing += [(code, location) for code, location in FINDER.in_file(path) if code not in known]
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
def test_citation_finder_matches_rule_ids_and_ranges_only(text: str, codes: str) -> None:
    assert sorted(FINDER.in_text(text)) == sorted(codes.split())


def test_citation_finder_ignores_identifiers_except_test_names(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.docs.citations.ROOT", tmp_path)
    path = tmp_path / "module.py"
    path.write_text('T1 = "P1"  # W1\n\n\ndef test_MA14_MA15_the_quota(T2): ...\n')
    lines = {"P1": 1, "W1": 1, "MA14": 4, "MA15": 4}
    assert dict(FINDER.in_file(path)) == {code: f"module.py:{line}" for code, line in lines.items()}
