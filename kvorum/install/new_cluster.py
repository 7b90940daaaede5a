"""The defaults that only the members of a new cluster get, because they act on the whole cluster.

A cluster whose members are all down looks like a new one. So the defaults are provisional: a marker in the data
directory lists them, and keeps the member from joining an existing cluster. `cluster init` deletes the marker. If the
next run of the installer finds the marker and a cluster, it removes the defaults again.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from kvorum.base.cli.commands import CommandFailed
from kvorum.install.changes import Changes
from kvorum.install.configure import Settings, merge
from kvorum.install.interfaces import Peers, Values
from kvorum.install.member_file import has_data
from kvorum.install.steps import MakeDirectory
from kvorum.node.config import ClusterState, Config
from kvorum.node.datadir import NEW_CLUSTER_DEFAULTS

DEFAULTS: Final = {"enable-auth": "true", "auto-compaction-retention": "8h"}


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
    values = dict(settings.values)
    names = _left_to_the_installer(settings, marked=changes.text(marker_path(running)).split())
    if not names:
        return Outcome(values, keeps_marker=False)
    exists = has_data(changes.machine, config) or peers.has_data
    if exists or (settings.is_first and not is_new_cluster(config, peers)):
        return Outcome(_without_defaults(changes, values, names), keeps_marker=False)
    if settings.is_first:
        values |= _defaults_for(config, settings.old, names)
    if changes.machine.info(config.data_dir) is None:
        changes.add(MakeDirectory(config.data_dir, user))
    changes.write(marker_path(config), "".join(f"{name}\n" for name in names), user)
    return Outcome(values, keeps_marker=True)


def _left_to_the_installer(settings: Settings, marked: Sequence[str]) -> list[str]:
    """Returns the names of the defaults for which the operator has chosen no value."""
    undecided = [name for name in DEFAULTS if name in marked or (settings.is_first and name not in settings.old)]
    return [name for name in undecided if name not in settings.given]


def _defaults_for(config: Config, old: Values, names: Sequence[str]) -> dict[str, str]:
    values = {name: old.get(name, DEFAULTS[name]) for name in names}
    has_mtls = config.client_tls is not None and config.client_tls.requires_client_cert
    if not has_mtls:  # No client could authenticate as root.
        values.pop("enable-auth", None)
    return values


def _without_defaults(changes: Changes, values: Values, names: Sequence[str]) -> dict[str, str]:
    flags = " or ".join(f"--{name}" for name in names)
    changes.notes.append(
        f"The cluster exists, so this member gets no default for {flags}. If the other members have these flags, "
        "run `kvorum install member` with the same: only the leader compacts."
    )
    return merge(values, {name: "" for name in names if values.get(name) == DEFAULTS[name]})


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
        hint="For a new cluster, add --enable-auth --auto-compaction-retention=8h. To leave an existing one as it is, "
        "add --enable-auth=false --auto-compaction-retention=0.",
    )
