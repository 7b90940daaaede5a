"""Issues and renews the certificates of root and the backup on a machine that has the cluster secret."""

from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.net import cluster_secret
from kvorum.base.net.cluster_secret import BadSecret, ClusterSecret
from kvorum.base.net.urls import parse_url
from kvorum.install import env_file
from kvorum.install.changes import Changes
from kvorum.install.layout import BACKUP, ROOT_CREDENTIALS, SNAPSHOT
from kvorum.install.steps import MakeDirectory
from kvorum.node.config import Config

VALIDITY_S: Final = 365 * 86400
RENEWAL_S: Final = VALIDITY_S / 2
"""Only an operator's command renews them, so it takes an early opportunity."""


def client_urls(config: Config) -> list[str]:
    """The member's own client URLs, and those that the addresses in --join stand for."""
    own, peers = config.advertise_client_urls, map(parse_url, config.join.peer_urls if config.join else ())
    others = [peer for peer in peers if not peer.is_unix and peer not in config.initial_advertise_peer_urls]
    addresses = (f"{peer.host.rpartition(':')[0]}:{int(peer.address[1]) - 1}" for peer in others)
    return [*map(str, own), *(f"{own[0].scheme}://{address}" for address in addresses)]


def connection_flags(directory: str, config: Config) -> dict[str, str]:
    files = {"cacert": f"{directory}/ca.pem", "cert": f"{directory}/root.pem", "key": f"{directory}/root.key"}
    return files | {"endpoints": ",".join(client_urls(config))}


def provide(changes: Changes, config: Config, backup_user: str) -> None:
    """Both certificates name root. They are separate so that either can be revoked."""
    if not (config.join and (data := changes.read(config.join.secret_file) if config.join.secret_file else None)):
        return
    if changes.machine.info(ROOT_CREDENTIALS) is None:
        changes.add(MakeDirectory(ROOT_CREDENTIALS, "root"))
    for directory, owner, env, export in (
        (ROOT_CREDENTIALS, "root", f"{ROOT_CREDENTIALS}/env", "export "),
        (BACKUP.files_dir, backup_user, SNAPSHOT.settings_file, ""),
    ):
        flags = connection_flags(directory, config)
        try:
            _renew(changes, ClusterSecret.parse(data), flags, owner)
        except BadSecret as error:
            raise CommandFailed(f"cannot use the cluster secret {config.join.secret_file}: {error}") from None
        lines = (export + env_file.edit("", {f"ETCDCTL_{name.upper()}": value}) for name, value in flags.items())
        changes.generate(env, "".join(lines), "root")


def _renew(changes: Changes, secret: ClusterSecret, paths: dict[str, str], owner: str) -> None:
    now_s, signer = changes.machine.now_s, secret.client_cas[0]
    changes.write(paths["cacert"], cluster_secret.ca_bundle(secret.client_cas))
    pem = changes.read(paths["cert"]) or b""
    try:
        old, key = x509.load_pem_x509_certificate(pem), load_pem_private_key(changes.read(paths["key"]) or b"", None)
    except ValueError, TypeError:
        pass  # A missing or damaged file is replaced.
    else:
        is_usable = old.issuer == signer.certificate.subject and old.public_key() == key.public_key()
        lasts = old.not_valid_after_utc.timestamp() >= min(now_s + RENEWAL_S, signer.expiry_s)
        if is_usable and lasts and old.not_valid_before_utc.timestamp() <= now_s:
            return
        changes.write(f"{paths['cert']}.{old.serial_number:X}", pem)  # as `secret issue` does, for a revocation
    pair = cluster_secret.issue(secret.client_cas, "root", (), now_s, VALIDITY_S)
    changes.write(paths["key"], pair.key_pem, owner)
    changes.write(paths["cert"], pair.certificate_pem)
