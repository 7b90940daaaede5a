"""Extracts the Python examples of docs/client.md."""

import re
from pathlib import Path

PAGE = Path(__file__).parents[3] / "docs" / "client.md"
EXAMPLE = re.compile(r"^```python( title=.mTLS.)?\n(.*?)^```", re.MULTILINE | re.DOTALL)


def examples(tls):
    """Yields each example's code, padded so that line numbers match the page."""
    text = PAGE.read_text()
    for match in EXAMPLE.finditer(text):
        if bool(match[1]) is tls:
            yield "\n" * text.count("\n", 0, match.start(2)) + match[2]
