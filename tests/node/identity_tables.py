"""Reads the manual's tables of member states."""

from pathlib import Path


def documented_table(first_heading):
    """The cells by row and column."""
    text = (Path(__file__).parents[2] / "docs/internals/identity.md").read_text()
    lines = text[text.index(f"| {first_heading} |") :].split("\n\n")[0].splitlines()
    headings, _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in lines)
    return {row[0]: dict(zip(headings[1:], row[1:], strict=True)) for row in rows}
