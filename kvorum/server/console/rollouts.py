"""The console's Rollouts page: the result of `kvorumctl rollout status`, evaluated a page of keys at a time."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any, Final

from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.client.recipes.rollout import AGENTS, Digest, Report, Tally, decode_report, is_report_key
from kvorum.server.console.reader import Reader

MAX_PENDING: Final = 500
MAX_PREFIXES: Final = 100
MAX_COUNTED_PREFIXES: Final = 10_000
"""Agents choose the prefixes in their reports."""
STEP_BYTES: Final = 16 * 1024
"""Decoding reports of this size takes a few milliseconds at most. A single larger one is decoded in a thread."""


async def read_rollout(reader: Reader, prefix: bytes, expected: int) -> dict[str, Any]:
    """Returns the prefixes on which agents report, and unless `prefix` is empty, its `Summary.fields` as `status`."""
    tally = Tally(prefix, {await _read_digest(reader, prefix)} if prefix else set())
    reports_by_prefix = Counter[bytes]()
    async for key, report in _read_reports(reader):
        if prefix in report.prefixes:
            tally.add(key, report)
        for reported in list(report.prefixes)[:MAX_COUNTED_PREFIXES]:
            if reported in reports_by_prefix or len(reports_by_prefix) < MAX_COUNTED_PREFIXES:
                reports_by_prefix[reported] += 1
    await asyncio.sleep(0)
    summary = tally.summary()
    await asyncio.sleep(0)
    return {
        "revision": reader.revision,
        "prefixes": [
            {"prefix": b64encode(reported).decode(), "reports": reports}
            for reported, reports in reports_by_prefix.most_common(MAX_PREFIXES)
        ],
        "has_more_prefixes": len(reports_by_prefix) > MAX_PREFIXES,
        "status": summary.fields(expected, MAX_PENDING) if prefix else None,
    }


async def _read_digest(reader: Reader, prefix: bytes) -> str:
    digest = Digest()
    async for item in reader.items(prefix, end_of_prefix(prefix), keys_only=True):
        digest.add(item.key, item.mod_revision)
    return digest.text()


async def _read_reports(reader: Reader) -> AsyncIterator[tuple[bytes, Report]]:
    step_bytes = 0
    async for item in reader.items(AGENTS, end_of_prefix(AGENTS)):
        if not is_report_key(item.key):
            continue
        value = item.value
        step_bytes += len(value)
        if step_bytes > STEP_BYTES:
            step_bytes = 0
            await asyncio.sleep(0)
        report = await asyncio.to_thread(decode_report, value) if len(value) > STEP_BYTES else decode_report(value)
        if report is not None:
            yield item.key, report
