"""The HTML pages of a load test's search and comparison. Locust's own report describes a single run."""

import html
from collections.abc import Iterable, Sequence
from typing import Final

_STYLE: Final = (
    "body{font-family:sans-serif;max-width:1200px;margin:auto;padding:0 24px}"
    "table{margin-bottom:24px}th,td{padding:2px 10px;text-align:right}.text{text-align:left}"
)


def page(verdict: str, lines: Iterable[str], body: str) -> str:
    """A whole page that needs no network. Only `body` is HTML."""
    title = html.escape(verdict)
    paragraphs = "".join(f"<p>{html.escape(line)}</p>" for line in lines)
    head = f'<meta charset="utf-8"><title>{title}</title><style>{_STYLE}</style>'
    return (
        f'<!doctype html><html lang="en">{head}<header id="verdict"><h1>{title}</h1>{paragraphs}</header>{body}</html>'
    )


def table(name: str, columns: Sequence[str], rows: Iterable[Sequence[str]], text_columns: Sequence[str]) -> str:
    """All other columns are aligned as numbers."""

    def row(tag: str, values: Sequence[str]) -> str:
        classes = [' class="text"' if column in text_columns else "" for column in columns]
        cells = [f"<{tag}{kind}>{html.escape(value)}</{tag}>" for kind, value in zip(classes, values, strict=True)]
        return f"<tr>{''.join(cells)}</tr>"

    return f'<table id="{name}">{row("th", columns)}{"".join(row("td", values) for values in rows)}</table>'
