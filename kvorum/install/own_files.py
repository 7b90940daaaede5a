"""Gives a member the files of the operator's own PKI, and follows their renewals.

The originals are usually private to root or etcd, and a renewal may replace them with files of any owner. So the units
read copies, which `kvorum renew` refreshes whenever an original changes.
"""

import json
import re
from typing import Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.net.certificates import common_name_in
from kvorum.base.wire.tls.pem import load_leaf, normalize
from kvorum.install import env_file
from kvorum.install.changes import Changes, digest
from kvorum.install.interfaces import Values
from kvorum.install.layout import ETC, MEMBER, ROOT_CREDENTIALS, SNAPSHOT
from kvorum.install.steps import MakeDirectory
from kvorum.node.config import Config

DIRECTORY: Final = f"{ETC}/copies"
SOURCES: Final = f"{DIRECTORY}/sources.json"
"""The original of each copy, by the flag after which the copy is named."""
DIGESTS: Final = f"{DIRECTORY}/digests.json"
"""Of each original when it was copied. An unchanged original must not undo the operator's own renewal of a copy."""
ROOT_ENV: Final = f"{ROOT_CREDENTIALS}/env"
CLIENT_FLAGS: Final = ("cacert", "cert", "key")
TOKEN_KEY: Final = re.compile(r"(?<=,)(?P<option>pub-key|priv-key)=(?P<path>[^,]+)")
"""Matches a file in --auth-token."""
RESTORE_ALLOWED_CN: Final = "restore-allowed-cn"


def read_sources(changes: Changes) -> dict[str, str]:
    return _read_map(changes, SOURCES)


def _read_map(changes: Changes, path: str) -> dict[str, str]:
    try:
        return dict(json.loads(changes.read(path) or b"{}"))
    except ValueError, TypeError:
        raise CommandFailed(f"{path} is damaged: delete it, and name the files again") from None


def _write_map(changes: Changes, path: str, entries: Values) -> None:
    changes.write(path, json.dumps(entries, indent=2, sort_keys=True) + "\n")


def _copy_changed(changes: Changes, originals: Values, user: str) -> None:
    """Raises CommandFailed if a certificate and its key would not match, as in the middle of a renewal."""
    digests = _read_map(changes, DIGESTS)
    for name, path in originals.items():
        content = changes.read(path)
        assert content
        if digests.get(name) != digest(content) or changes.read(f"{DIRECTORY}/{name}") is None:
            changes.write(f"{DIRECTORY}/{name}", content, user)
            digests[name] = digest(content)
    for name in digests:
        key_name = name.replace("cert", "key")
        if key_name != name and key_name in digests and not _is_pair(changes, name, key_name):
            raise CommandFailed(f"the files for --{name} and --{key_name} are not a certificate and its key")
    _write_map(changes, DIGESTS, digests)


def _is_pair(changes: Changes, name: str, key_name: str) -> bool:
    try:
        key = load_pem_private_key(normalize(changes.read(f"{DIRECTORY}/{key_name}") or b""), None)
        return load_leaf(changes.read(f"{DIRECTORY}/{name}") or b"").public_key() == key.public_key()
    except ValueError, TypeError, UnsupportedAlgorithm:
        return False


def client_files(client: Values, values: Values) -> dict[str, str]:
    """Adds the default of --cacert: usually one CA has signed the certificates of both servers and clients."""
    default = {"cacert": values["trusted-ca-file"]} if values.get("trusted-ca-file") else {}
    return {**default, **client}


def verification_flags(config: Config) -> dict[str, str]:
    """With --auto-tls, no CA has signed the members' certificates, so no client can verify them."""
    return {"insecure-skip-tls-verify": "true"} if config.auto_tls else {}


def follow(changes: Changes, given: Values, client: Values, user: str) -> dict[str, str]:
    """Copies the given files, and returns the member's settings for them."""
    sources = {name: path for name, path in read_sources(changes).items() if given.get(name) != ""}
    # A secret is installed once, like the cluster secret, so that the operator can delete the original.
    files = {name: given[name] for name in MEMBER.inputs if given.get(name) and name != "peer-secret"}
    auth_token = given.get("auth-token", "")
    token_keys = {f"jwt-{option}": path for option, path in TOKEN_KEY.findall(auth_token)}
    named = {**files, **token_keys, **(client if "cacert" in sources else client_files(client, given))}
    named = {name: path for name, path in named.items() if path != f"{DIRECTORY}/{name}"}
    for name, path in named.items():
        if not changes.read(path):
            raise CommandFailed(f"--{name}: {path} is missing or empty")
    _copy_changed(changes, named, user)
    _write_map(changes, SOURCES, sources | named)
    settings = {name: f"{DIRECTORY}/{name}" for name in files}
    if token_keys:
        settings["auth-token"] = TOKEN_KEY.sub(rf"\g<option>={DIRECTORY}/jwt-\g<option>", auth_token)
    return settings


def allow_restore(changes: Changes, values: Values) -> dict[str, str]:
    """Returns the settings with which the copy of --cert, and no earlier certificate, may restore a cluster."""
    name = common_name_in(load_leaf(changes.read(f"{DIRECTORY}/cert") or b"").subject)
    others = {flag: value for flag, value in values.items() if flag != RESTORE_ALLOWED_CN}
    return others if name in ("", "root") else others | {RESTORE_ALLOWED_CN: name}


def write_environments(changes: Changes, config: Config) -> None:
    """Lets kvorumctl and the snapshot timer call this member with the operator's certificate."""
    if changes.read(SOURCES) is None or (config.join and config.join.secret_file):
        return
    flags = {name: f"{DIRECTORY}/{name}" for name in read_sources(changes) if name in CLIENT_FLAGS}
    flags["endpoints"] = ",".join(map(str, config.advertise_client_urls))
    flags |= verification_flags(config)
    variables = {f"ETCDCTL_{name.upper().replace('-', '_')}": value for name, value in flags.items()}
    lines = [env_file.edit("", {name: value}) for name, value in sorted(variables.items())]
    if changes.machine.info(ROOT_CREDENTIALS) is None:
        changes.add(MakeDirectory(ROOT_CREDENTIALS, "root"))
    changes.generate(ROOT_ENV, "".join(f"export {line}" for line in lines), "root")
    changes.generate(SNAPSHOT.settings_file, "".join(lines), "root")


def refresh(changes: Changes, user: str) -> None:
    """Copies the originals again. Raises CommandFailed if a renewal is still incomplete."""
    originals = {}
    for name, path in read_sources(changes).items():
        if changes.read(path):
            originals[name] = path
        else:
            changes.notes.append(f"Warning: {path} is missing or empty, so {DIRECTORY}/{name} stays as it is.")
    _copy_changed(changes, originals, user)
