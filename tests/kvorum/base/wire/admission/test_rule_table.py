"""The table of rules in the package's docstring refers to tests that exist."""

import re
from pathlib import Path

from kvorum.base.wire import admission


def test_each_admission_rule_names_an_existing_test():
    rules = re.findall(r"^.+\| `.+`\n *(\w*)", admission.__doc__, re.MULTILINE)
    sources = "".join(path.read_text() for path in Path(__file__).parents[1].rglob("test_*.py"))
    assert rules
    assert [name for name in rules if f"def {name}(" not in sources] == []
