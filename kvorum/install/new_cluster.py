"""The defaults that only the members of a new cluster get, because they act on the whole cluster.

The retention needs no care: --initial-retention has no effect unless the member creates a cluster.

Authentication does, since a cluster whose members are all down looks like a new one. So that default is provisional: a
marker in the data directory keeps the member from joining an existing cluster. `cluster init` deletes the marker. If
the next run of the installer finds the marker and a cluster, it removes the default again.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from kvorum.base.cli.commands import CommandFailed
from kvorum.install.changes import Changes
from kvorum.install.configure import Settings
from kvorum.install.interfaces import Peers
from kvorum.install.member_file import has_data
from kvorum.install.steps import MakeDirectory
from kvorum.node.config import ClusterState, Config
from kvorum.node.datadir import NEW_CLUSTER_DEFAULTS

ENABLE_AUTH: Final = "enable-auth"
INITIAL_RETENTION: Final = {"initial-retention": "8h"}


class Outcome(NamedTuple):
    values: dict[str, str]
    """The member's settings, with the defaults added or removed."""
    keeps_marker: bool
    """If not, the caller removes the marker after it has written the settings, which the marker must outlast."""


def marker_path(config: Config) -> str:
    return f"{config.data_dir}/{NEW_CLUSTER_DEFAULTS}"


def apply_defaults(
    changes: Changes, settings: Settings, running: Config, config: Config, peers: Peers, user: str
) -> Outcome:
    """Adds, keeps or removes the defaults, and writes the marker for `user`.

    `running` has the member's settings before this run, and `config` those after it. Raises CommandFailed if it is
    uncertain whether the cluster is new.
    """
    exists = has_data(changes.machine, config) or peers.has_data
    values = dict(settings.values)
    if settings.is_first and not exists and _lacks_retention(settings):
        values |= INITIAL_RETENTION
    if not _is_auth_undecided(settings, marked=changes.text(marker_path(running)).split()):
        return Outcome(values, keeps_marker=False)
    if exists or (settings.is_first and not is_new_cluster(config, peers)):
        changes.notes.append(
            f"The cluster exists, so this member gets no default for --{ENABLE_AUTH}. It gets the cluster's quota and "
            "retention. Once it runs, `kvorumctl cluster status` shows whether the other members have their own."
        )
        if values.get(ENABLE_AUTH) == "true":
            del values[ENABLE_AUTH]
        return Outcome(values, keeps_marker=False)
    has_mtls = config.client_tls is not None and config.client_tls.requires_client_cert
    if settings.is_first and has_mtls:  # Otherwise no client could authenticate as root.
        values.setdefault(ENABLE_AUTH, "true")
    if changes.machine.info(config.data_dir) is None:
        changes.add(MakeDirectory(config.data_dir, user))
    changes.write(marker_path(config), f"{ENABLE_AUTH}\n", user)
    return Outcome(values, keeps_marker=True)


def _lacks_retention(settings: Settings) -> bool:
    """Returns whether the operator has chosen no retention. An empty flag is a choice too."""
    return {*settings.old, *settings.given}.isdisjoint(("auto-compaction-retention", *INITIAL_RETENTION))


def _is_auth_undecided(settings: Settings, marked: Sequence[str]) -> bool:
    """Returns whether the operator has left the choice of authentication to the installer."""
    is_default = ENABLE_AUTH in marked or (settings.is_first and ENABLE_AUTH not in settings.old)
    return is_default and ENABLE_AUTH not in settings.given


def is_new_cluster(config: Config, peers: Peers) -> bool:
    """Whether a member without data is part of a new cluster. Raises CommandFailed if that is uncertain."""
    if peers.has_data or (config.join is None and config.initial_cluster_state is ClusterState.EXISTING):
        return False
    if config.join is None:
        reason = "the member has no --join"
    elif peers.errors:
        reason = "; ".join(peers.errors)
    elif set(config.join.peer_urls).isdisjoint(map(str, config.initial_advertise_peer_urls)):
        reason = "--join does not list this member, and no listed member has data"
    else:
        return True
    raise CommandFailed(
        f"cannot tell whether the cluster is new: {reason}",
        hint="For a new cluster, add --enable-auth. To leave an existing one as it is, add --enable-auth=false.",
    )
