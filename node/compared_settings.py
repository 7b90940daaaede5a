"""The member's settings that a restore compares with its source's, because no snapshot can apply them."""

from __future__ import annotations

from typing import Final

from kvorum.base.durations import format_duration
from kvorum.base.protocol.cluster_settings import QUOTA, RETENTION, format_retention
from kvorum.node.cluster_settings import quota_flag
from kvorum.node.config import Config

UNSET: Final = "unset"


def compared_settings(config: Config) -> dict[str, str]:
    """Returns the values by flag. They affect clients or failovers, and contain no address, path or secret."""
    compaction = config.auto_compaction
    retention = format_retention(compaction.retention_s, compaction.retention_revisions)
    tokens = config.auth_tokens
    values = {
        QUOTA: quota_flag(config) or UNSET,
        RETENTION: retention if config.has_retention_flag else UNSET,
        "election-timeout": round(config.election_timeout_s * 1000),
        "heartbeat-interval": round(config.heartbeat_interval_s * 1000),
        "pre-vote": config.pre_vote,
        "snapshot-count": config.snapshot_count,
        "max-wals": config.max_wals,
        "unsafe-no-fsync": config.unsafe_no_fsync,
        "max-request-bytes": config.max_request_bytes,
        "max-txn-ops": config.max_txn_ops,
        "max-concurrent-streams": config.max_concurrent_streams,
        "grpc-keepalive-min-time": _duration(config.grpc_keepalive_min_time_s),
        "grpc-keepalive-interval": _duration(config.grpc_keepalive_interval_s),
        "grpc-keepalive-timeout": _duration(config.grpc_keepalive_timeout_s),
        "watch-progress-notify-interval": _duration(config.watch_progress_notify_interval_s),
        "corrupt-check-time": _duration(config.corrupt_check_time_s),
        "auth-token": tokens.kind.name.lower(),
        "auth-token-ttl": round(tokens.ttl_s),
        "bcrypt-cost": config.bcrypt_cost,
        "audit-log-path": "set" if config.audit else UNSET,
        "audit-log-reads": config.audit is not None and config.audit.logs_reads,
        "enable-grpc-gateway": config.enable_grpc_gateway,
        "enable-console": config.enable_console,
        "enable-v2": config.enable_v2,
        "allow-v2-without-auth": config.allow_v2_without_auth,
        "feature-gates": ",".join(sorted(config.feature_gates)) or UNSET,
    }
    return {name: str(value).lower() if isinstance(value, bool) else str(value) for name, value in values.items()}


def _duration(seconds: float) -> str:
    return format_duration(round(seconds * 1e9))
