"""The `kvorum gateway` command: defines its flags, builds a `GatewayConfig` and starts the gateway."""

import os
import sys
from collections.abc import Sequence
from typing import Final, NoReturn

from kvorum.base.cli import daemon
from kvorum.base.cli.commands import Command, Invocation
from kvorum.base.cli.flags import STRINGS, Flag, ParsedFlags, duration, switch, text
from kvorum.base.cli.redaction import REDACTED
from kvorum.base.cli.security_settings import EMPTY_SETTING, empty_security_flags
from kvorum.base.runtime import requirements
from kvorum.base.runtime.exit import PermanentFailure, StartFailed, exit_by_signal, failure_code, is_permanent
from kvorum.base.runtime.pinned_code import pin_code
from kvorum.base.telemetry.log import Logger, LogSettings
from kvorum.gateway.config import DEFAULT_RETRY_DELAY_S, GatewayConfig

FLAGS: Final = (
    text("listen-addr", "Address to listen on for clients: host:port.", "127.0.0.1:23790"),
    Flag("endpoints", STRINGS, ("127.0.0.1:2379",), "Comma-separated members: host:port or http(s) URLs."),
    text("discovery-srv", "Domain for DNS SRV discovery of the members, instead of --endpoints."),
    text("discovery-srv-name", "Suffix of the service name for DNS SRV discovery."),
    switch("insecure-discovery", "Accept SRV records without verification, including endpoints without TLS."),
    text("trusted-ca-file", "CA bundle (PEM) for verifying the certificates of discovered endpoints."),
    duration("retry-delay", "Delay before a failed endpoint is retried while others serve; 0 or less means 5m.", 1),
    text("metrics-addr", "Address for the gateway's /health and /metrics: host:port or http://host:port."),
    Flag("standby-endpoints", STRINGS, (), "Members of a replica cluster. Clients are sent to the active cluster."),
    text("cacert", "CA bundle (PEM) of both clusters, for the readiness probes of --standby-endpoints."),
    text("cert", "Client certificate (PEM) for readiness probes."),
    text("key", "Private key (PEM) of the client certificate for readiness probes."),
)
START: Final = Command("start", "Start the gateway.", "kvorum.gateway.command:start", flags=FLAGS)
ROOT: Final = Command("gateway", "The TCP gateway: forwards connections unchanged to the members.", commands=(START,))


def read_config(flags: ParsedFlags) -> GatewayConfig:
    return GatewayConfig(
        listen_addr=flags["listen-addr"],
        endpoints=daemon.strip_items(flags["endpoints"]),
        has_explicit_endpoints="endpoints" in flags.changed,
        discovery_srv=flags["discovery-srv"],
        discovery_srv_name=flags["discovery-srv-name"],
        insecure_discovery=flags["insecure-discovery"],
        trusted_ca_file=flags["trusted-ca-file"],
        retry_delay_s=flags["retry-delay"] / 1e9 if flags["retry-delay"] > 0 else DEFAULT_RETRY_DELAY_S,
        standby_endpoints=daemon.strip_items(flags["standby-endpoints"]),
        cacert=flags["cacert"],
        cert=flags["cert"],
        key=flags["key"],
        metrics_addr=flags["metrics-addr"],
    )


def check_ca_file(config: GatewayConfig) -> None:
    """Raises StartFailed if the file would verify nothing. Its name suggests mTLS, which a gateway cannot require."""
    if config.trusted_ca_file and (config.insecure_discovery or not config.discovery_srv):
        raise PermanentFailure(
            "--trusted-ca-file verifies only the endpoints of --discovery-srv, without --insecure-discovery: "
            "remove it. TLS passes through the gateway, so members and proxies verify its clients"
        )


def warn_of_settings(flags: ParsedFlags, log: Logger) -> None:
    """The installer shows these warnings too."""
    if flags.arguments:  # such as a setting without its dashes, whose value may be a secret
        log.warn("arguments without a flag are ignored", count=len(flags.arguments))
    for setting in empty_security_flags(flags):
        log.warn(EMPTY_SETTING, setting=setting)


def start(call: Invocation) -> int:
    from kvorum.gateway.process import run

    flags = call.flags
    config = read_config(flags)
    log = Logger.open(LogSettings())
    log.info("Running: ", args=[REDACTED if argument in flags.arguments else argument for argument in sys.argv])
    warn_of_settings(flags, log)
    try:
        check_ca_file(config)
        signal_number = run(config, os.environ, log)
    except StartFailed as error:
        sys.stderr.write(f"{error}\n")
        return failure_code(permanent=is_permanent(error))
    exit_by_signal(signal_number)
    return 0


def run(arguments: Sequence[str], program: str) -> int:
    """Run `gateway`. Returns the exit code unless a signal terminates the process."""
    return daemon.run(ROOT, arguments, program)


def main(arguments: Sequence[str]) -> NoReturn:
    requirements.exit_unless_supported(requirements.GATEWAY)
    pin_code()
    sys.exit(run(arguments, "kvorum gateway"))
