"""Parses sizes in bytes as operators write them."""

import re
from math import ceil


def parse_size(text: str) -> int:
    """Accepts `1048576`, `500MB`, `2GiB` and Kubernetes' `512Mi`. Raises ValueError with the end of a sentence."""
    match = re.fullmatch(r"([0-9]{1,18}(?:\.[0-9]+)?) ?(?:([kmgt])(i?))?b?", text.lower())
    unit = match and (1024 if match[3] else 1000) ** " kmgt".index(match[2] or " ")
    if not match or not unit or float(match[1]) * unit >= 1 << 62:
        raise ValueError(f'must be a size such as 500MB or 2GiB, not "{text}"')
    return ceil(float(match[1]) * int(unit))
