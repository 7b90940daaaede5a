"""Runs the proxy's command line up to its configuration, without starting the proxy."""

import signal

import pytest

from kvorum.base.cli.daemon import run
from kvorum.base.telemetry.log import Logger
from kvorum.proxy.server import supervisor
from kvorum.proxy.server.command import ROOT
from kvorum.proxy.settings.config import ProxyConfig


@pytest.fixture
def started_configs(monkeypatch: pytest.MonkeyPatch) -> list[ProxyConfig]:
    """Records the configuration instead of starting the proxy."""
    configs: list[ProxyConfig] = []

    def serve(config: ProxyConfig, logger: Logger) -> int:
        configs.append(config)
        return -signal.SIGTERM

    monkeypatch.setattr(supervisor, "serve", serve)
    return configs


def start(*flags: str) -> int:
    return run(ROOT, ["start", *flags], "kvorum grpc-proxy")


def config_of(started_configs: list[ProxyConfig], *flags: str) -> ProxyConfig:
    assert start(*flags) == -signal.SIGTERM
    return started_configs.pop()
