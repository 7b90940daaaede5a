"""Markdown helpers for the reference pages, whose output must render both on the site and on GitHub."""

import re
import textwrap
from collections.abc import Iterable, Sequence


def code(text: str) -> str:
    return f"`{text}`" if text else ""


def prose(text: str) -> str:
    """Help text or a docstring on one line, with Markdown and HTML escaped outside code spans."""
    return re.sub(
        r"(`[^`]*`)|[<*|\[\\]|(?<!\w)_", lambda match: match[1] or f"&#{ord(match[0])};", " ".join(text.split())
    )


def paragraphs(text: str) -> str:
    """Text of several paragraphs. Those with indented lines are preformatted."""
    return "\n\n".join(
        f"```text\n{textwrap.dedent(part)}\n```" if re.search(r"^  ", part, re.MULTILINE) else prose(part)
        for part in text.strip("\n").split("\n\n")
    )


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(row)} |" for row in rows]
    return "\n".join((f"| {' | '.join(header)} |", "|---" * len(header) + "|", *lines)) if lines else ""
