"""Links between pages resolve, and the files that pages and comments mention exist."""

import re
from pathlib import Path

import pytest

from tests.docs.citations import ROOT, python_files

PAGES = (
    *(ROOT / f"{name}.md" for name in ("README", "CHANGELOG", "SECURITY", "CONTRIBUTING")),
    *sorted((ROOT / "docs").rglob("*.md")),
)
LINK = re.compile(r"\]\(([^)\s]+)\)")
FENCE = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)
FOLDERS = "|".join(
    sorted(path.name for path in ROOT.iterdir() if path.is_dir() and path.name[0] != "." and path.name != "dist")
)
"""`make dist` creates the last one, whose files the manual names by a pattern."""
REPOSITORY_PATH = re.compile(rf"(?<![\w./-])(?:{FOLDERS})/[\w./-]*[\w/]")
"""A path relative to the repository root; not part of a longer path or of a URL."""


def anchors(page: Path) -> set[str]:
    """The page's link targets: its headings, as GitHub names them, and its explicit anchors.

    A heading whose name has consecutive hyphens is no target, because the site of `make docs` merges those.
    """
    text = page.read_text()
    headings = re.findall(r"^#+ (.*)$", FENCE.sub("", text), re.MULTILINE)
    slugs = {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}
    return {slug for slug in slugs if "--" not in slug} | set(re.findall(r'<a id="([^"]*)"', text))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_page_has_no_dead_links_or_paths(page: Path) -> None:
    text = page.read_text()
    dead = []
    for link in LINK.findall(FENCE.sub("", text)):
        target, _, anchor = link.partition("#")
        if "://" in target:
            continue
        path = (page.parent / target).resolve() if target else page
        if not path.exists() or (anchor and anchor not in anchors(path)):
            dead.append(link)
    assert dead == []
    assert [path for path in REPOSITORY_PATH.findall(text) if not (ROOT / path).exists()] == []


def test_every_page_is_in_the_index_and_the_navigation() -> None:
    docs = ROOT / "docs"
    pages = {str(page.relative_to(docs)) for page in docs.rglob("*.md")}
    assert set(re.findall(r'"(\S+\.md)"', (ROOT / "zensical.toml").read_text())) == pages
    assert pages - set(LINK.findall((docs / "index.md").read_text())) == {"index.md"}


@pytest.mark.slow
def test_doc_pages_mentioned_in_code_exist() -> None:
    page_path = re.compile(r"\bdocs/[\w./-]+\w")
    files = [path for path in python_files() if path.parent != Path(__file__).parent]
    dead = [(str(file), page) for file in files for page in page_path.findall(file.read_text())]
    assert [(file, page) for file, page in dead if not (ROOT / page).exists()] == []


def test_methods_that_the_developer_pages_name_exist() -> None:
    text = "".join(
        (ROOT / "docs" / name).read_text() for name in ("architecture.md", "contributing.md", "internals/fast-paths.md")
    )
    named = set(re.findall(r"`([A-Z][a-z]\w+)\.([a-z_]\w+)`", text))
    assert named
    for folder in ("node", "proxy", "kvorum/base", "kvorum/client", "kvorum/server"):
        for path in (ROOT / folder).rglob("*.py"):
            source = path.read_text()
            classes, methods = (set(re.findall(rf"{word} (\w+)", source)) for word in ("class", "def"))
            named = {(owner, name) for owner, name in named if owner not in classes or name not in methods}
    assert named == set()
