"""Where the repository cites rules of docs/behaviour.md by their codes: (P12), C12-C15, test_MA14_..."""

import re
import tokenize
from collections.abc import Collection, Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]

ORDINARY_WORDS = frozenset(("P50", "P75", "P90", "P95", "P99"))
"""Words that look like rule ids. Ids have at most two digits, so P256, X509 and RS256 need no entry."""

_TEXT_TOKENS = {tokenize.COMMENT, tokenize.STRING, getattr(tokenize, "FSTRING_MIDDLE", tokenize.STRING)}


class CitationFinder:
    """Finds codes of the families that `codes` belong to: P for P12, CL- for CL-3."""

    def __init__(self, codes: Collection[str]) -> None:
        families = sorted({code.rstrip("0123456789") for code in codes}, key=len, reverse=True)
        code = rf"({'|'.join(families)})([1-9]\d?)(?!\w|\.\d)"
        self._citation = re.compile(rf"(?<![\w%]){code}(?:(?:-| to ){code})?")

    def in_text(self, text: str) -> Iterator[str]:
        """The rule ids cited in a text, with ranges expanded."""
        for family, first, last_family, last in self._citation.findall(text):
            in_range = range(int(first), int(last) + 1) if last_family == family else ()
            found = {family + first, last_family + last, *(f"{family}{number}" for number in in_range)}
            yield from found - ORDINARY_WORDS - {""}

    def in_file(self, path: Path) -> Iterator[tuple[str, str]]:
        """Yields (rule id, "file:line"). In Python files only comments, strings and test names count."""
        if path.suffix != ".py":
            for number, line in enumerate(path.read_text().splitlines(), 1):
                for code in self.in_text(line):
                    yield code, f"{path.relative_to(ROOT)}:{number}"
            return
        with path.open("rb") as source:
            for token in tokenize.tokenize(source.readline):
                if token.type in _TEXT_TOKENS:
                    text = token.string
                elif token.type == tokenize.NAME and token.string.startswith("test_"):
                    text = token.string.replace("_", " ")
                else:
                    continue
                for code in self.in_text(text):
                    yield code, f"{path.relative_to(ROOT)}:{token.start[0]}"


def python_files() -> Iterator[Path]:
    """Every module of the repository, tests included."""
    for package in ROOT.iterdir():
        if (package / "__init__.py").exists():
            yield from package.rglob("*.py")
