"""The troubleshooting page explains every message that is logged as an error."""

import ast
import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]

PARTS = ("node", "proxy", "gateway", "kvorum/base/wire", "kvorum/base/runtime/systemd.py")

MAY_LOG_ERRORS = re.compile(r"\.(error|fatal|ERROR|FATAL)\b")
"""Most modules lack this text, and need not be parsed."""

ABBREVIATED = {
    "cannot open the database, trying again": "`cannot open …`",
    "cannot open the WAL, trying again": "`cannot open …`",
    "cannot flush the database, trying again": "`cannot flush …`",
    "cannot flush the database": "`cannot flush …`",
    "cannot compact the database, trying again": "`cannot compact …`",
    "no disk space for the WAL, trying again": "`no disk space for the WAL`",
    "rejected proposals: no disk space for the WAL": "`no disk space for the WAL`",
}
"""Errors that share a line of the manual."""

NOT_IN_USE = {"ignoring MsgForgetLeader due to ReadOnlyLeaseBased"}
"""The raft core supports features that the member does not use."""


def logged_error_messages() -> set[str]:
    """The constant texts that are logged as errors, and the constant parts of others that come first."""
    found = set()
    for part in PARTS:
        path = ROOT / part
        for module in [path] if path.is_file() else path.rglob("*.py"):
            source = module.read_text()
            if not MAY_LOG_ERRORS.search(source):
                continue
            for call in ast.walk(ast.parse(source)):
                if not isinstance(call, ast.Call) or not call.args:
                    continue
                if isinstance(call.func, ast.Attribute) and call.func.attr in ("error", "fatal"):
                    found |= constant_texts(call.args[0])
                elif any(map(is_error_level, call.args)):
                    found.update(*map(constant_texts, call.args))
    return found


def is_error_level(node: ast.expr) -> bool:
    return isinstance(node, ast.Attribute) and node.attr in ("ERROR", "FATAL") and ast.unparse(node.value) == "Level"


def constant_texts(node: ast.expr) -> set[str]:
    match node:
        case ast.Constant(value=str(text)):
            return {text}
        case ast.IfExp():
            return constant_texts(node.body) | constant_texts(node.orelse)
        case ast.JoinedStr(values=values):
            return {next(text for value in values for text in constant_texts(value) if text.strip())}
    return set()


def test_every_logged_error_is_on_the_troubleshooting_page() -> None:
    page = (ROOT / "docs" / "operations" / "troubleshooting.md").read_text()
    found = logged_error_messages()
    assert len(found) > 30
    assert NOT_IN_USE | ABBREVIATED.keys() <= found
    missing = set()
    for text in found - NOT_IN_USE:
        documented = ABBREVIATED.get(text, "invalid format of Msg" if "invalid format of" in text else f"`{text}`")
        if documented not in page:
            missing.add(text)
    assert missing == set()
