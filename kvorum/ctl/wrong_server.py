"""Explains the failures of a certificate or a command at the wrong kind of server.

The servers cannot: etcd's clients match the text "permission denied", and a TLS alert has no text.
"""

import os
from contextlib import suppress
from typing import Final

from kvorum.base.cli.commands import CommandFailed, Invocation

PROBE_TIMEOUT_S: Final = 2.0

ROOT_AT_PROXY: Final = (
    "This endpoint is a proxy, which never grants the root role to a certificate. "
    "Use a member as the endpoint, or log in with --user."
)
TENANT_AT_MEMBER: Final = (
    "This is a tenant's certificate, which members reject: use a proxy as the endpoint. "
    "If it is a proxy, issue this certificate and its --credentials from the current cluster secret."
)
OPERATOR_AT_PROXY: Final = "Proxies do not serve an operator's commands: use a kvorum member as the endpoint."
KEYSPACE_NEEDS_USER: Final = (
    "A keyspace with authentication needs one of its own users: add --keyspace-user, or use a --tenant certificate "
    "at a proxy instead of --keyspace."
)
MOVED_FILES: Final = "If you have moved an issued directory, correct the paths in its file env, and load that again."

_NO_OPERATOR_SERVICE: Final = ("unknown service kvorum.Operator", "not etcd or a proxy")
_TENANT_REJECTED: Final = ("unknown ca", "valid only at a proxy")
_SYMPTOMS: Final = (*_TENANT_REJECTED, "permission denied", "watch is canceled")


def explain(invocation: Invocation, error: CommandFailed) -> None:
    """Sets the hint of a failed command, if its cause is one of these."""
    text, flags = f"{error.text} {error.hint} {error.__cause__}", invocation.flags
    has_symptom = any(part in text for part in _SYMPTOMS)
    if any(part in text for part in _NO_OPERATOR_SERVICE):
        error.hint = error.hint or OPERATOR_AT_PROXY
    elif "user name is empty" in text and flags["keyspace"] and (flags["cert"] or flags["user"]):
        error.hint = error.hint or KEYSPACE_NEEDS_USER
    elif (ca := os.environ.get("ETCDCTL_CACERT")) and f"{ca}: no such file" in text:
        error.hint = error.hint or MOVED_FILES
    elif (has_symptom or invocation.path[-2].name == "endpoint") and flags["cert"]:
        with suppress(CommandFailed):  # Without a diagnosis, the command's own error stands.
            error.hint = _diagnose(invocation, has_symptom) or error.hint


def _diagnose(invocation: Invocation, has_symptom: bool) -> str:
    """Queries the first endpoint with only the certificate. Raises CommandFailed."""
    from kvorum import Client, EtcdError, errors
    from kvorum.base.wire.limits import ClientLimits
    from kvorum.client import api
    from kvorum.ctl.certificate_files import read_client_certificate
    from kvorum.ctl.session import client_kwargs, create_client
    from kvorum.ctl.settings import tls_of
    from kvorum.pb.rpc_pb2 import AuthUserGetRequest, AuthUserListRequest

    flags, is_root = invocation.flags, False
    certificate, tenant = read_client_certificate(flags["cert"])
    endpoint = next(iter(flags["endpoints"]), "").strip()
    has_login = flags["user"] or flags["auth-jwt-token"]
    if not endpoint or flags["discovery-srv"] or (not tenant and (has_login or not has_symptom)):
        return ""
    settings = client_kwargs((endpoint,), tls_of(flags), None, PROBE_TIMEOUT_S, ClientLimits())
    with create_client(Client, settings) as client:
        try:
            user = client.call(api.USER_GET, AuthUserGetRequest(name=certificate.name), endpoint=endpoint)
            if is_root := "root" in user.roles:
                client.call(api.USER_LIST, AuthUserListRequest(), endpoint=endpoint)
        except EtcdError as error:
            if tenant and any(part in error.message for part in _TENANT_REJECTED):
                return TENANT_AT_MEMBER
            if is_root and error.message == errors.PERMISSION_DENIED.message:
                return ROOT_AT_PROXY
    return ""
