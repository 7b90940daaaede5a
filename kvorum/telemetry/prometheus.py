"""Pages of metrics as the Go client library writes them, which is what scripts that read them by eye were made for.

Imported with the Prometheus client library, when a page first needs it.

The process_* series of the Prometheus client library, for pages that must not fail by them.

Imported with the library, when a page first needs it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.metrics_core import Metric

_WHOLE: Final = re.compile(rb"(?<=\d)\.0$", re.MULTILINE)


def page_of(registry: CollectorRegistry) -> bytes:
    """The page in the text format 0.0.4; a whole number is `3` or `1.048576e+06`, not `3.0`."""
    return _WHOLE.sub(b"", generate_latest(registry))


class TolerantProcessCollector(ProcessCollector):
    """What can be read of a process. Which series a file that cannot be read takes along differs by the library's
    version: callers may count on none of them."""

    def collect(self) -> Iterable[Metric]:
        """The families; none where the system says `unlimited` for descriptors, which the library takes for a number.

        Linux itself always has a limit there; sandboxes that imitate it may not.
        """
        try:
            return super().collect()
        except ValueError:
            return []
