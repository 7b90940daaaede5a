"""Reports security settings that are present but empty, as a template leaves them when its variable is undefined.

Such a setting counts as unset, as in etcd, whose sample file has many of them.
"""

from collections.abc import Collection, Mapping
from typing import Final

from kvorum.base.cli.security_settings import EMPTY_SETTING, is_empty, is_security_setting
from kvorum.node.config import Config
from kvorum.node.flags.checks import CheckFailed
from kvorum.node.flags.startup_log import DeferredLog, warning
from kvorum.node.flags.table import FLAGS

_SECRET: Final = "cluster-secret"


def empty_settings(flags: Mapping[str, object], environ: Mapping[str, str]) -> dict[str, str]:
    """Maps the name of each empty flag or variable to its spelling."""
    variables = {name: flag.env_variable for name, flag in FLAGS.items() if environ.get(flag.env_variable) == ""}
    return variables | {name: f"--{name}" for name, value in flags.items() if is_empty(value)}


def empty_warnings(empty: Mapping[str, str]) -> list[DeferredLog]:
    return [warning(EMPTY_SETTING, setting=spelling) for name, spelling in empty.items() if is_security_setting(name)]


def check_empty_secret(empty: Collection[str], config: Config) -> None:
    """Raises CheckFailed if an empty secret leaves a member with --join without any TLS."""
    has_tls = any(url.is_secure for url in (*config.listen_client_urls, *config.listen_peer_urls))
    if _SECRET in empty and config.join is not None and not has_tls:
        raise CheckFailed(
            f"--{_SECRET} is empty, so the cluster would be open and unencrypted: "
            "name the secret's file, or remove the setting to run without TLS"
        )
