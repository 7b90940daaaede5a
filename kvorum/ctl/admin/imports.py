"""Builds the importers of `kvorumctl keyspace` and `replica` from their flags."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from io import StringIO

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.ctl.context import OperatorContext
from kvorum.tools.replication.importing import MIN_RATE_BYTES, Importer, ProgressMeter
from kvorum.tools.source.catalog import CatalogClient


def new_importer(context: OperatorContext, target: CatalogClient, name: str) -> Importer:
    rate_bytes = context.size_flag("import-rate")
    if rate_bytes < MIN_RATE_BYTES:
        raise CommandFailed("--import-rate must be at least 1MiB", EXIT_BAD_ARGUMENTS)
    return Importer(target, name, rate_bytes, ProgressBar, context.host)


def concurrent_importers(context: OperatorContext, target: CatalogClient) -> Callable[[str], Importer]:
    def hidden_bar(label: str, total: int) -> AbstractContextManager[ProgressMeter]:
        return ProgressBar(label, total, file=StringIO())  # concurrent imports cannot share the terminal's line

    importer = new_importer(context, target, "")._replace(meter=hidden_bar)
    return lambda name: importer._replace(name=name)
