"""Writes the log of an operator's command to standard error: a terminal, a file or the journal."""

import re
import sys
from contextlib import suppress
from typing import Final

from kvorum.base.cli.terminal import supports_escapes
from kvorum.base.telemetry.streams import PRIORITY_ERROR, PRIORITY_INFO, PRIORITY_WARNING, is_journal
from kvorum.ctl.tls_hints import tls_hint
from kvorum.tools.log import Kind, Log

CLEAR_LINE: Final = "\r\x1b[K"

_PRIORITIES: Final = {
    Kind.INFO: PRIORITY_INFO,
    Kind.WARNING: PRIORITY_WARNING,
    Kind.RETRY: PRIORITY_WARNING,
    Kind.ERROR: PRIORITY_ERROR,
}


def _write(kind: Kind, text: str) -> None:
    if kind is Kind.RETRY and (hint := cluster_tls_hint(text)):
        text = f"{text}. {hint}"
    if is_journal(2):
        text = "\n".join(f"<{_PRIORITIES[kind]}>{line}" for line in text.split("\n"))
    if supports_escapes(sys.stderr):
        text = CLEAR_LINE + text
    with suppress(OSError):  # A log on a full disk, or without a reader, must not stop the command's work.
        print(text, file=sys.stderr, flush=True)


log: Final = Log(_write)


def cluster_tls_hint(error: str) -> str:
    """Returns the advice on TLS flags for an error of a cluster's connection, which names its role and address.

    Those flags have no effect on other errors, such as a bucket's.
    """
    return tls_hint(error) if re.search(r"\b(source|target|cluster) \S+: ", error) else ""
