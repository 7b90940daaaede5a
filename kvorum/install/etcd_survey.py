"""Examines the running etcd of this machine, and collects every obstacle to replacing it."""

import asyncio
import mmap
import os
import ssl
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from http.client import HTTPException, HTTPMessage
from pathlib import Path
from typing import Any, Final

import orjson

from kvorum import Client, EtcdError
from kvorum.base.cli.commands import CommandFailed, parse_command_line
from kvorum.base.net.urls import Url, parse_url
from kvorum.base.wire import tls as wire_tls
from kvorum.base.wire.tls.causes import CLIENT, SERVER
from kvorum.base.wire.tls.checks import find_problems
from kvorum.client import api
from kvorum.ctl.commands import ROOT
from kvorum.ctl.session import Session, create_client
from kvorum.errors import USER_NOT_FOUND, Code
from kvorum.install import etcd_data, etcd_settings, etcd_unit, member_file, peer_secret
from kvorum.install.interfaces import Etcd, EtcdOptions, EtcdPeer, EtcdSurvey, Values
from kvorum.install.own_files import client_files, verification_flags
from kvorum.node import tls
from kvorum.node.config import Config
from kvorum.node.join.calls import TIMEOUT_S, send_all
from kvorum.node.join.waiting import JOIN_STATUS, JOIN_WITHDRAW, Call
from kvorum.node.remote.remote_cluster import CLUSTER_ID_HEADER, RemoteMember, read_cluster_id, read_members
from kvorum.node.remote.remote_http import connection_to
from kvorum.pb.join_pb2 import JoinStatus, JoinStatusRequest
from kvorum.pb.rpc_pb2 import HashKVRequest, StatusRequest

PEER_WAIT_S: Final = 20.0
"""Another machine's ports are closed between the stop of its etcd and the start of its member."""

_HTTP_ERRORS: Final = (OSError, ValueError, HTTPException)
_UNKNOWN_USER: Final = (USER_NOT_FOUND.message, "auth: user not found")
_NEEDS_LOGIN: Final = (Code.INVALID_ARGUMENT, Code.UNAUTHENTICATED, Code.PERMISSION_DENIED)


def survey(options: EtcdOptions, given: Values, client: Values) -> EtcdSurvey:
    """No check needs a quorum, because etcd may have stopped on the other machines. Raises CommandFailed."""
    process = etcd_unit.find_process(options.unit)
    with _program_of(process.pid) as program:
        values, obstacles, warnings = etcd_settings.translate(
            process.arguments, process.environ, process.directory, lambda path: Path(path).read_bytes(), program
        )
    obstacles += etcd_unit.unit_obstacles(options.unit)
    warnings += etcd_unit.unit_warnings(options.unit)
    if etcd_data.has_leftovers(process.data_dir):
        warnings.append("etcd's database has outdated keyspaces or settings of an earlier kvorum, which are left out")
    etcd = Etcd(options.unit, process.data_dir, process.wal_dir, settings=values)
    database_bytes = Path(process.data_dir, "member/snap/db").stat().st_size
    result = EtcdSurvey(etcd, obstacles, warnings, etcd_unit.read_unit(options.unit, process.pid), database_bytes)
    if not values:  # Its file was rejected, and the defaults would only cause false obstacles.
        return result
    effective = _without(values, etcd_settings.ignored_settings(values))
    client = client_files(client, {**effective, **given})
    try:
        urls = values["initial-advertise-peer-urls"]
        config = _config({"join": urls, "advertise-client-urls": "http://localhost:2379", **effective, **given})
        with peer_secret.temporary_files(config) as with_files:
            obstacles += _certificate_obstacles(with_files, client)
        warnings += peer_secret.offer(config)
        client |= verification_flags(config)
        cluster_id, members, version = _own_view(config)
        etcd = etcd._replace(version=version)
        if version < (3, 4):
            obstacles.append(f"etcd has version {version[0]}.{version[1]}: upgrade it to 3.4 or later")
        if version >= (3, 6):  # It has no v2 API, and ignores this setting.
            values.pop("enable-v2", None)
        obstacles += etcd_settings.membership_obstacles(values["name"], members)
        for own in [member for member in members if member.name == values["name"]][:1]:
            settings = values | etcd_settings.membership_settings(own, members)
            # Only the member list shows whether etcd has used its peer certificate for outgoing connections.
            ignored = etcd_settings.ignored_settings(settings)
            warnings += [f"etcd's --{name} is left out: it {reason}" for name, reason in ignored.items()]
            settings = _without(settings, ignored)
            config = _config({**settings, **given})
            if settings.get("enable-v2") == "true":
                v2_url = settings.get("listen-client-http-urls", own.client_urls[0]).partition(",")[0]
                if not options.leaves_v2_behind:
                    obstacles += _v2_obstacles(v2_url, client)
                warnings.append(_settle_v2_access(v2_url, client, settings))
            member_ids = [member.id for member in members]
            etcd = etcd._replace(cluster_id=cluster_id, member_id=own.id, member_ids=member_ids, settings=settings)
            obstacles += _client_obstacles(own.client_urls[0], client)
        obstacles += _peer_obstacles(config, members)
    except (CommandFailed, OSError) as error:
        obstacles.append(str(error))
    return result._replace(etcd=etcd, obstacles=obstacles, warnings=warnings)


@contextmanager
def _program_of(pid: int) -> Iterator[etcd_settings.Program]:
    with Path(f"/proc/{pid}/exe").open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        yield etcd_settings.Program(lambda text: content.find(text.encode()) >= 0)


def _without(values: Values, names: Collection[str]) -> dict[str, str]:
    return {name: value for name, value in values.items() if name not in names}


def _config(values: Values) -> Config:
    return member_file.parse(member_file.edit(b"", {name: value for name, value in values.items() if value})).config


def _certificate_obstacles(config: Config, client: Values) -> Iterator[str]:
    uses = []
    if (server := config.client_tls) and not config.auto_tls:
        uses.append((SERVER, server.cert_file, server.key_file, client.get("cacert", "")))
        if "cert" in client:
            uses.append((CLIENT, client["cert"], client["key"], server.trusted_ca_file or client.get("cacert", "")))
        elif tls.requires_certificates(server):
            yield "etcd requires a client certificate: name one for kvorumctl with --cert and --key"
    if (peer := config.peer_tls).cert_file and not peer.auto:
        uses.append((SERVER, peer.cert_file, peer.key_file, peer.trusted_ca_file))
        if tls.requires_certificates(peer):
            uses.append((CLIENT, peer.client_cert_file, peer.client_key_file, peer.trusted_ca_file))
    for purpose, certificate, key, ca in dict.fromkeys(uses):
        yield from (f"{certificate}: {problem}" for problem in find_problems(purpose, certificate, key, ca))


def _peer_context(config: Config) -> ssl.SSLContext:
    with peer_secret.temporary_files(config) as with_files:  # The others run etcd or a member, so it trusts both.
        files = with_files.peer_tls
        context = tls.client_context(replace(files, client_cert_file="", client_key_file="") if files.auto else files)
    context.set_alpn_protocols(["http/1.1"])
    return context


def _get(url: Url, context: ssl.SSLContext, path: str) -> tuple[HTTPMessage, bytes]:
    connection = connection_to(url, context, TIMEOUT_S)
    with connection.deadline(TIMEOUT_S):
        return connection.get(path)


def _member_list(url: Url, context: ssl.SSLContext) -> tuple[int, Sequence[RemoteMember]]:
    headers, body = _get(url, context, "/members")
    return read_cluster_id(headers.get(CLUSTER_ID_HEADER, "")), read_members(body)


def _own_view(config: Config) -> tuple[int, Sequence[RemoteMember], tuple[int, ...]]:
    """Returns etcd's cluster ID, members and version from its peer port, which needs no login."""
    errors = []
    for url in dict.fromkeys((*config.initial_advertise_peer_urls, *config.listen_peer_urls)):
        try:
            context = _peer_context(config)
            version = orjson.loads(_get(url, context, "/version")[1])["etcdserver"].partition("-")[0]
            return *_member_list(url, context), tuple(map(int, version.split(".")[:3]))
        except (*_HTTP_ERRORS, KeyError) as error:
            errors.append(f"{url}: {error}")
    raise CommandFailed(f"cannot list etcd's members: {'; '.join(errors)}")


def _peer_obstacles(config: Config, members: Sequence[RemoteMember]) -> Iterator[str]:
    """Every member must take part. Its port may belong to etcd or to kvorum, so this tries only the handshake."""
    context = _peer_context(config)
    deadline = time.monotonic() + PEER_WAIT_S
    for member in filter(lambda member: member.name, members):
        while (error := _handshake_error(member.peer_urls[0], context)) and time.monotonic() < deadline:
            time.sleep(0.5)
        if error:
            yield f"cannot reach etcd's member {member.name} at {member.peer_urls[0]} ({error}): repair or remove it"


def _handshake_error(url: str, context: ssl.SSLContext) -> str:
    connection = connection_to(parse_url(url), context, TIMEOUT_S)
    try:
        with connection.deadline(TIMEOUT_S):
            connection.connect()
    except _HTTP_ERRORS as error:
        return str(error)
    return ""


def _client_obstacles(url: str, client: Values) -> Iterator[str]:
    """Calls etcd as kvorumctl will call the member."""
    flags = {**client, "endpoints": url}
    variables = {f"KVORUMCTL_{name.upper().replace('-', '_')}": value for name, value in flags.items()}
    session = Session(parse_command_line(ROOT, ["cluster", "status"]), environ={**os.environ, **variables})
    try:
        with create_client(Client, {**session.client_kwargs, "user": None, "password": None}) as connection:
            connection.call(api.STATUS, StatusRequest())
    except EtcdError as error:
        if not _is_denial(error):
            yield f"kvorumctl cannot call {url} ({error.message}): check --cacert, --cert and --key"
            return
    yield from _operator_obstacles(session)


def _operator_obstacles(session: Session) -> Iterator[str]:
    """etcd checks the root role for a hash, and hashes nothing for a future revision.

    Other errors than a denial are expected: that revision causes one, and so does a login on the last running member.
    """
    try:
        with create_client(Client, session.client_kwargs) as connection:
            if any("CORRUPT" in error for error in connection.call(api.STATUS, StatusRequest()).errors):
                yield "etcd has a CORRUPT alarm, so the most recent member may have wrong data: repair etcd first"
            connection.call(api.HASH_KV, HashKVRequest(revision=1 << 62))
    except EtcdError as error:
        if error.message in _UNKNOWN_USER:
            yield (
                "etcd has authentication, and --cert names none of its users: add that user with the root role, name "
                "root's certificate, or export ETCDCTL_USER=root:PASSWORD"
            )
        elif _is_denial(error):
            yield (
                f"etcd has authentication, and kvorumctl needs the root role ({error.message}): give it to the user "
                "that --cert names, or export ETCDCTL_USER=root:PASSWORD"
            )


def _is_denial(error: EtcdError) -> bool:
    """In etcd 3.4 and 3.5.1, the maintenance service sends its denials without a code."""
    return error.code in _NEEDS_LOGIN or error.message in _UNKNOWN_USER or error.message.startswith("auth: ")


def _get_v2(url: str, client: Values, path: str) -> Any:
    files = {"ca": client.get("cacert"), "certificate": client.get("cert"), "key": client.get("key")}
    verifies = "insecure-skip-tls-verify" not in client
    context = wire_tls.client_context(
        ca=files["ca"], certificate=files["certificate"], key=files["key"], verify=verifies
    )
    context.set_alpn_protocols(["http/1.1"])
    return orjson.loads(_get(parse_url(url), context, path)[1])


def _settle_v2_access(url: str, client: Values, settings: dict[str, str]) -> str:
    """Turns the v2 API off unless it was open to all in etcd, whose v2 users are not converted. Returns a warning."""
    try:
        may_have_users = _get_v2(url, client, "/v2/auth/enable")["enabled"]
    except (*_HTTP_ERRORS, KeyError):
        may_have_users = True
    if not may_have_users:
        return "with v3 authentication, /v2/keys is denied until v2 has its own, or --allow-v2-without-auth is set"
    del settings["enable-v2"]
    return (
        "etcd's --enable-v2 is left out, because its v2 authentication is not converted: "
        "add the flag when you are ready to create the v2 users"
    )


def _v2_obstacles(url: str, client: Values) -> Iterator[str]:
    advice = "copy them as the manual's page on the v2 API says, or drop them, and add --leave-behind"
    try:
        root = _get_v2(url, client, "/v2/keys")["node"]
    except (*_HTTP_ERRORS, KeyError) as error:
        yield f"etcd may have v2 keys, which are not converted ({error}): {advice}"
    else:
        if root.get("nodes"):
            yield f"etcd has v2 keys, which are not converted: {advice}"


def query_others(config: Config, cluster_id: int, *, withdraws: bool) -> dict[str, EtcdPeer]:
    """Returns the state of the other members by their URLs. `withdraws` first voids the waiting ones' agreements."""
    assert config.join is not None
    urls = [url for url in config.join.peer_urls if parse_url(url) not in config.initial_advertise_peer_urls]
    calls = [Call(url, JOIN_WITHDRAW if withdraws else JOIN_STATUS, JoinStatusRequest()) for url in urls]
    responses = asyncio.run(send_all(calls, config.peer_tls, tls.client_context(config.peer_tls)))
    return {url: _state(config, cluster_id, url, response) for url, response in zip(urls, responses, strict=True)}


def _state(config: Config, cluster_id: int, url: str, response: JoinStatus | str) -> EtcdPeer:
    if isinstance(response, JoinStatus):
        if response.cluster_id:
            return EtcdPeer.COMMITTED
        return EtcdPeer.WAITING if response.replaces_etcd else EtcdPeer.UNKNOWN
    try:
        is_etcd = _member_list(parse_url(url), _peer_context(config))[0] == cluster_id
    except _HTTP_ERRORS:
        return EtcdPeer.UNKNOWN
    return EtcdPeer.ETCD if is_etcd else EtcdPeer.UNKNOWN
