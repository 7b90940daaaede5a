"""Every rule of the API in behaviour.md has a test named after it, or is listed here with the reason why it has none.

Those are the rules of sections 1 to 20. The later sections concern clients, processes and etcd's own faults, and their
tests are not counted.
"""

import re
from pathlib import Path

import pytest

from tests.differential.routes import EXCLUSIVE_STORE_TESTS

pytestmark = [pytest.mark.live, pytest.mark.slow]

BEHAVIOUR = Path(__file__).parents[2] / "docs/behaviour.md"

MEMBERS = "needs more than one member"
INTERNAL = "not observable from outside"
TIMING = "concerns timing, not responses"
CLIENT = "what clients do, not the server"
LONG = "takes minutes or hours"
OLD = "what 3.5.1 does, and 3.7 does not or leaves open"
TESTED_ELSEWHERE = "tested where its client is: tests/clients"
KVORUM_ONLY = "tested on kvorum alone, in tests/node or tests/proxy"
RACE = "a race that cannot be forced from outside"

UNTESTED = {
    MEMBERS: "A12 P10 P11 P12 P13 P14 RS14 C12 H10 H13 WE18 WE19 WE20 WP10 WP11 WP12 L12 L13 L17 L23 L25 L33 MA6 MA12 "
    "MA34",
    INTERNAL: "P19 P20 RS12 T35 C15 H9 H11 W16 W21 L32 G13",
    TIMING: "WE4 L24 L31 WE6 WP3 MA19",
    CLIENT: "WP15 WP16 WP17 WP18 G3 G17 G18 G19 A20",
    LONG: "C13 C14 L27",
    OLD: "HT14 J10",
    TESTED_ELSEWHERE: "MA22",
    KVORUM_ONLY: "WP19 MA35 MA36 LE22 HT28",
    RACE: "A19 M30 P5 P16 P17 G20 WE17 WP9 L9",
}


def rule_ids_in(texts: str) -> set[str]:
    """The rule ids in test names and parameter ids."""
    found: set[str] = set()
    for name in re.findall(r"def test_((?:[A-Z]+\d+_)+)", texts):
        found |= set(name.strip("_").split("_"))
    for name in re.findall(r'id="((?:[A-Z]+\d+[-"])+)', texts):
        found |= set(re.split(r'[-"]', name)) - {""}
    return found


def test_every_api_rule_has_a_test_or_a_listed_reason() -> None:
    folder = Path(__file__).parent
    tested = rule_ids_in("\n".join(path.read_text() for path in folder.glob("test_*.py")))
    excused = {rule for rules in UNTESTED.values() for rule in rules.split()}
    api_sections, _ = BEHAVIOUR.read_text().split("\n## 21. ")
    all_rules = set(re.findall(r'<a id="([A-Z]+\d+)">', api_sections))
    assert sorted(all_rules - tested - excused) == []
    assert sorted(excused & tested) == []
    assert sorted((tested | excused) - all_rules) == []


def test_tests_listed_as_needing_an_exclusive_store_exist() -> None:
    folder = Path(__file__).parent
    texts = "".join((folder / f"test_{name}.py").read_text() for name in ("lease", "compact_hash"))
    assert set(re.findall(r"def (test_\w+)", texts)) >= set(EXCLUSIVE_STORE_TESTS)
