"""The log of an operator's command: a line's kind decides its priority and its advice, and its wording does not."""

import errno
import io
import os
import sys

import pytest

from kvorum.ctl import stderr
from kvorum.ctl.stderr import log

TLS_ERROR = "source 10.0.0.1:2379: certificate verify failed"


@pytest.mark.parametrize(
    ("method", "expected"),
    [
        ("error", "<3>shop: Warning: x\n<3>y\n"),
        ("warn", "<4>shop: Warning: x\n<4>y\n"),
        ("retrying", "<4>shop: Retrying: Warning: x\n<4>y\n"),
        ("info", "<6>shop: Warning: x\n<6>y\n"),
    ],
)
def test_each_line_in_the_journal_has_the_priority_of_its_kind(monkeypatch, capsys, method, expected):
    monkeypatch.setattr(stderr, "is_journal", lambda _fd: True)
    getattr(log.prefixed("shop"), method)("Warning: x\ny")
    assert capsys.readouterr().err == expected


def test_only_the_retry_of_a_call_to_a_cluster_gets_advice_on_tls(capsys):
    log.retrying(TLS_ERROR)
    log.warn(f"Retrying: {TLS_ERROR}")
    log.retrying("s3://bucket: certificate verify failed")
    assert ["cacert" in line for line in capsys.readouterr().err.splitlines()] == [True, False, False]


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EPIPE])
def test_log_goes_on_after_a_line_that_cannot_be_written(monkeypatch, code):
    class Stream(io.StringIO):
        def write(self, text):
            if text == "lost":
                raise OSError(code, os.strerror(code))
            return super().write(text)

    monkeypatch.setattr(sys, "stderr", Stream())
    log.error("lost")
    log.info("written")
    assert sys.stderr.getvalue() == "written\n"
