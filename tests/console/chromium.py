"""The browser of the console's tests. Without one on PATH they are skipped."""

import shutil

import pytest

CHROMIUM = shutil.which("chromium") or shutil.which("google-chrome")
needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium on PATH (Debian's package: chromium)")

TIMEOUT_MS = 30_000
