"""Lets the installer use and check --peer-secret, whose certificates exist only once the member has started."""

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.net.cluster_secret import BadSecret, member_files
from kvorum.base.protocol.admission import Admission
from kvorum.install import member_file
from kvorum.install.interfaces import Etcd, EtcdPeer, Machine, Values
from kvorum.install.layout import MEMBER
from kvorum.node.config import Config
from kvorum.node.flags.join import PEER_FILE_FLAGS
from kvorum.node.join.trust import admission_with_auth
from kvorum.node.join.waiting import CERTIFICATE_HINT
from kvorum.node.secret_certificates import hosts_of, peer_common_name, read_previous_cas

FLAG: Final = "peer-secret"
VALIDITY_S: Final = 3 * 86400
STEP_FLAGS: Final = (FLAG, *(name for name in PEER_FILE_FLAGS if name.endswith("-file")))
"""An empty value may remove these, as far as `check_removals` allows."""

_ETCD_PEER_FLAGS: Final = (*PEER_FILE_FLAGS, "peer-crl-file", "peer-cert-allowed-cn", "peer-cert-allowed-hostname")


@contextmanager
def temporary_files(config: Config) -> Iterator[Config]:
    """Yields the settings with temporary peer files in place of --peer-secret. Raises CommandFailed and OSError."""
    if config.join is None or (secret := config.join.peer_secret) is None:
        yield config
        return
    try:
        data = Path(secret.file).read_bytes()
        issued = member_files(data, hosts_of(config), time.time(), VALIDITY_S, peer_common_name(config))
    except (BadSecret, OSError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise CommandFailed(f"cannot use the peer secret {secret.file}: {reason}") from None
    with TemporaryDirectory(prefix="kvorum-install-") as directory:
        ca = f"{directory}/peer-ca.pem"
        Path(ca).write_text(issued["peer-ca.pem"] + read_previous_cas(config))
        files = replace(config.peer_tls, trusted_ca_file=ca)
        if secret.supplies_certificate:
            pair = f"{directory}/peer.pem"
            Path(pair).write_text(issued["peer.pem"])
            files = replace(files, cert_file=pair, key_file=pair, client_cert_file=pair, client_key_file=pair)
        yield replace(config, peer_tls=files, join=replace(config.join, peer_secret=None))


def check_removals(given: Values, old: Values) -> None:
    """Raises CommandFailed if an empty value removes a peer file or the secret, unless the other takes its place.

    Otherwise an unset shell variable could remove the protection of the peer port.
    """
    remaining = {name for name, value in {**old, **given}.items() if value}
    has_own_files = {"peer-cert-file", "peer-trusted-ca-file"} <= remaining
    for name in STEP_FLAGS:
        is_replaced = (has_own_files and bool(old)) if name == FLAG else FLAG in remaining
        if given.get(name) == "" and not is_replaced:
            raise CommandFailed(f"--{name} is empty; to remove this setting, edit {MEMBER.settings_file}")


def check_stage(machine: Machine, running: Config, config: Config) -> None:
    """Raises CommandFailed if a running member and the others would no longer accept each other's certificates."""
    secrets = [each.join and each.join.peer_secret for each in (running, config)]
    if secrets[0] == secrets[1]:
        return
    rejections = [error for error in machine.peers(config).errors if CERTIFICATE_HINT in error]
    # A member that is cut off already must be able to get other settings.
    if rejections and not any(CERTIFICATE_HINT in error for error in machine.peers(running).errors):
        raise CommandFailed(
            f"with these peer certificates, the member would be cut off from {rejections[0]}",
            hint=f"Give all members the same --{FLAG}, and finish each step on all of them before the next.",
        )


def settings_from_etcd(settings: Values, given: Values) -> Values:
    """Returns etcd's settings. With --peer-secret they lack its peer files, since no member ever talks to etcd."""
    if not given.get(FLAG):
        return settings
    return {name: value for name, value in settings.items() if name not in _ETCD_PEER_FLAGS}


def offer(config: Config) -> list[str]:
    """Returns a warning if the member would keep etcd's one CA."""
    if config.join is None or config.join.peer_secret or admission_with_auth(config) is not Admission.SHARED_CA:
        return []
    return [
        "clients and peers share a CA, so any client can pose as a peer, and with authentication each repair needs "
        f"root. To avoid both, run `kvorumctl secret create peers.pem` once, and add --{FLAG}=peers.pem on all machines"
    ]


def query_others(machine: Machine, config: Config, etcd: Etcd, *, withdraws: bool) -> Mapping[str, EtcdPeer]:
    """Returns the state of the other members. Those that have returned to etcd accept only etcd's peer files."""
    states = machine.query_others(config, etcd.cluster_id, withdraws=withdraws)
    if config.join is None or config.join.peer_secret is None or EtcdPeer.UNKNOWN not in states.values():
        return states
    etcd_config = member_file.parse(member_file.edit(b"", etcd.settings)).config
    as_etcd = machine.query_others(etcd_config, etcd.cluster_id, withdraws=withdraws)
    return {url: as_etcd.get(url, state) if state is EtcdPeer.UNKNOWN else state for url, state in states.items()}
