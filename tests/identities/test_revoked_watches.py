"""No watch outlives the permission that opened it (W24), and no other watch is disturbed."""

from contextlib import ExitStack, closing

import pytest

from kvorum import errors
from kvorum.base.protocol import keyspaces, methods
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.election_pb2 import CampaignRequest, LeaderRequest
from kvorum.server.watch.stream import rejection_text
from loadtest.harness.launcher import Kind
from tests.calls import Api, Stream
from tests.differential.realm import Realm, read, read_write, write
from tests.identities.site import Site, grpc_channel
from tests.keyspaces import create_keyspace
from tests.node.watch.assembly import revisions
from tests.servers import start_in_process, start_in_process_proxy
from tests.v2 import FLAGS as V2_FLAGS
from tests.v2 import V2

DENIED = rejection_text(*errors.PERMISSION_DENIED)
KEY, OTHER = b"a/key", b"b/key"
WATCHED, UNAFFECTED = 1, 2


def watch(stream, watch_id, key, **fields):
    """Creates a watch, and waits for a progress response: by then, a proxy has created its own."""
    stream.send(rpc.WatchRequest(create_request={"watch_id": watch_id, "key": key, **fields}))
    created = stream.wait(lambda replies: [reply for reply in replies if reply.created][watch_id - 1 :])
    assert not created[0].canceled, created[0].cancel_reason
    count = len(stream.replies)
    stream.send(rpc.WatchRequest(progress_request={}))
    stream.wait(lambda replies: any(reply.watch_id == -1 for reply in replies[count:]))


def events_of(stream, watch_id):
    return revisions([reply for reply in stream.replies if reply.watch_id == watch_id])


def await_event(stream, watch_id, revision):
    stream.wait(lambda _replies: revision in events_of(stream, watch_id))


def cancel_reasons(stream):
    return {reply.watch_id: reply.cancel_reason for reply in stream.replies if reply.canceled}


class Setting(ExitStack):
    """A member with authentication, and the address at which its clients watch."""

    def start(self, route, flags=()):
        self.member = self.enter_context(start_in_process(dict(flags)))
        self.root = self.enter_context(closing(Realm(Kind.KVORUM, self.member.address)))
        self.address = self.member.address
        if route != "member":
            self.address = self.enter_context(start_in_process_proxy([self.member.address])).address

    def stream_of(self, name):
        metadata = [("token", self.root.token(name, "secret"))] if name else []
        return self.enter_context(self.enter_context(Api(self.address)).watch(metadata))

    def put(self, key):
        return self.root(rpc.PutRequest(key=key)).header.revision

    def open_both(self, route):
        """Returns the streams of alice and bob. At a proxy, the first of them opens the shared watches."""
        self.root.enable_auth()
        self.root.add_role("other", read(b"b/", b"b0"))
        streams = {}
        for name in ("bob", "alice") if route == "proxy, guest" else ("alice", "bob"):
            self.root.add_user(name, read(b"a/", b"a0"), roles=["other"])
            streams[name] = self.stream_of(name)
            watch(streams[name], WATCHED, KEY)
            watch(streams[name], UNAFFECTED, OTHER)
        return streams["alice"], streams["bob"]


@pytest.fixture
def setting():
    with Setting() as setting:
        yield setting


ROUTES = ("member", "proxy, owner", "proxy, guest")

REVOCATIONS = {
    "permission": [rpc.AuthRoleRevokePermissionRequest(role="alice", key=b"a/", range_end=b"a0")],
    "write only": [rpc.AuthRoleGrantPermissionRequest(name="alice", perm=write(b"a/", b"a0"))],
    "role": [rpc.AuthUserRevokeRoleRequest(name="alice", role="alice")],
    "deleted role": [rpc.AuthRoleDeleteRequest(role="alice")],
    "deleted user": [rpc.AuthUserDeleteRequest(name="alice")],
}


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(
    "change",
    [pytest.param(name, marks=pytest.mark.smoke if name == "role" else pytest.mark.slow) for name in REVOCATIONS],
)
def test_W24_revocation_cancels_only_the_affected_watch(setting, route, change):
    setting.start(route)
    alice, bob = setting.open_both(route)
    before = setting.put(KEY)
    await_event(alice, WATCHED, before)
    setting.root(rpc.AuthUserChangePasswordRequest(name="bob", password="new"))  # the others need no valid token
    for request in REVOCATIONS[change]:
        setting.root(request)
    after, other = setting.put(KEY), setting.put(OTHER)

    canceled = (WATCHED, UNAFFECTED) if change == "deleted user" else (WATCHED,)
    alice.wait(lambda _replies: len(cancel_reasons(alice)) == len(canceled))
    if UNAFFECTED not in canceled:
        await_event(alice, UNAFFECTED, other)
    await_event(bob, WATCHED, after)
    await_event(bob, UNAFFECTED, other)
    assert cancel_reasons(alice) == dict.fromkeys(canceled, DENIED)
    assert (events_of(alice, WATCHED), events_of(bob, WATCHED)) == ([before], [before, after])
    assert (alice.status, bob.status, cancel_reasons(bob)) == (None, None, {})


@pytest.mark.slow
@pytest.mark.parametrize("route", ROUTES)
def test_W24_revocation_cancels_a_quiet_watch(setting, route):
    setting.start(route)
    alice, _bob = setting.open_both(route)
    setting.root(*REVOCATIONS["permission"])
    assert alice.wait(lambda _replies: cancel_reasons(alice)) == {WATCHED: DENIED}


HARMLESS = {
    "password": [rpc.AuthUserChangePasswordRequest(name="alice", password="new")],
    "covered by another role": [
        rpc.AuthRoleGrantPermissionRequest(name="other", perm=read(KEY)),
        *REVOCATIONS["permission"],
    ],
    "wider type": [rpc.AuthRoleGrantPermissionRequest(name="alice", perm=read_write(b"a/", b"a0"))],
    "unused role": [
        rpc.AuthRoleAddRequest(name="unused"),
        rpc.AuthRoleGrantPermissionRequest(name="unused", perm=read(b"a", b"z")),
        rpc.AuthUserGrantRoleRequest(user="alice", role="unused"),
        rpc.AuthUserChangePasswordRequest(name="alice", password="new"),
        rpc.AuthUserRevokeRoleRequest(name="alice", role="unused"),
        rpc.AuthRoleDeleteRequest(role="unused"),
    ],
}


@pytest.mark.slow
@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("change", HARMLESS)
def test_W24_change_that_leaves_the_permission_ends_nothing(setting, route, change):
    setting.start(route)
    streams = setting.open_both(route)
    expected = []
    for request in HARMLESS[change]:
        setting.root(request)
        expected.append(setting.put(KEY))
    for stream in streams:
        await_event(stream, WATCHED, expected[-1])
        assert (events_of(stream, WATCHED), cancel_reasons(stream), stream.status) == (expected, {}, None)


@pytest.mark.slow
@pytest.mark.parametrize("route", ROUTES)
def test_W24_outdated_jwt_neither_ends_nor_protects_a_watch(setting, route, tmp_path):
    (tmp_path / "key").write_text("k" * 64)
    setting.start(route, {"auth-token": f"jwt,sign-method=HS256,priv-key={tmp_path / 'key'}"})
    root = setting.root
    root.add_role("reader", read(KEY))
    for name in ("alice", "bob"):
        root.add_user(name, roles=["reader"])
    root.enable_auth()
    streams = {name: setting.stream_of(name) for name in ("alice", "bob")}
    for name in ("bob", "alice") if route == "proxy, guest" else ("alice", "bob"):
        watch(streams[name], WATCHED, KEY)
    root(rpc.AuthUserRevokeRoleRequest(name="alice", role="reader"))
    root.log_in_as_root()
    await_event(streams["bob"], WATCHED, setting.put(KEY))
    assert streams["alice"].wait(lambda _replies: cancel_reasons(streams["alice"])) == {WATCHED: DENIED}
    assert (events_of(streams["alice"], WATCHED), streams["bob"].status) == ([], None)


@pytest.mark.slow
@pytest.mark.parametrize("route", ROUTES)
def test_W24_watch_of_a_user_who_was_replaced_without_authentication_is_canceled(setting, route):
    setting.start(route)
    alice, bob = setting.open_both(route)
    root = setting.root
    root(rpc.AuthDisableRequest())
    root.root = root.anonymous
    root(rpc.AuthUserDeleteRequest(name="alice"))
    root.add_user("alice", roles=["alice", "other"])
    await_event(alice, WATCHED, before := setting.put(KEY))
    root(rpc.AuthEnableRequest())
    root.log_in_as_root()
    await_event(bob, WATCHED, setting.put(KEY))
    alice.wait(lambda _replies: len(cancel_reasons(alice)) == 2)
    assert events_of(alice, WATCHED) == [before]


@pytest.mark.slow
@pytest.mark.parametrize("route", ["member", "proxy"])
def test_W24_enabling_authentication_ends_an_anonymous_stream_as_unavailable(setting, route):
    setting.start(route)
    stream = setting.stream_of("")
    watch(stream, WATCHED, KEY)
    setting.root.enable_auth()
    setting.put(KEY)
    assert (stream.wait_closed().code, events_of(stream, WATCHED)) == (Code.UNAVAILABLE, [])


@pytest.mark.slow
@pytest.mark.parametrize("route", ["member", "proxy"])
def test_W24_revocation_ends_an_election_observer(setting, route):
    setting.start(route)
    root = setting.root
    root.enable_auth()
    root.add_user("alice", read(b"a/", b"a0"))
    root(CampaignRequest(name=b"a", value=b"first"))
    with Api(setting.address, metadata=[("token", root.token("alice", "secret"))]) as alice:
        leaders = alice.stream(LeaderRequest(name=b"a"))
        key = next(leaders).kv.key
        root(*REVOCATIONS["role"])
        root(rpc.PutRequest(key=key, value=b"second"))
        with pytest.raises(errors.ApiError, match="permission denied"):
            next(leaders)


# Operators in named keyspaces


def raw_stream(channel, path, metadata=()):
    method = channel.stream_stream(path, rpc.WatchRequest.SerializeToString, rpc.WatchResponse.FromString)
    return Stream(method, metadata)


OPERATOR_WATCHES = {
    "default keyspace": lambda entry: (methods.OPERATOR_WATCH, "token"),
    "as the operator": lambda entry: (keyspaces.path_prefix(entry.id, 0) + methods.OPERATOR_WATCH, "token"),
    "as a tenant": lambda entry: (
        keyspaces.path_prefix(entry.id, entry.epoch) + methods.WATCH,
        keyspaces.OPERATOR_TOKEN,
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", OPERATOR_WATCHES)
@pytest.mark.parametrize(
    "request_",
    [rpc.AuthUserRevokeRoleRequest(name="alice", role="root"), rpc.AuthUserDeleteRequest(name="alice")],
    ids=["role", "user"],
)
def test_W24_operator_watch_ends_with_the_root_role(setting, kind, request_):
    setting.start("member")
    path, field = OPERATOR_WATCHES[kind](create_keyspace(setting.member, "shop"))
    setting.root.enable_auth()
    streams, metadata = {}, {}
    for name in ("alice", "bob"):
        setting.root.add_user(name, roles=["root"])
        channel = setting.enter_context(Api(setting.address))._channel
        metadata[name] = [(field, setting.root.token(name, "secret"))]
        streams[name] = setting.enter_context(raw_stream(channel, path, metadata[name]))
        watch(streams[name], WATCHED, KEY)
    setting.root(request_)
    if kind == "default keyspace":
        assert streams["alice"].wait(lambda _replies: cancel_reasons(streams["alice"])) == {WATCHED: DENIED}
    else:
        assert streams["alice"].wait_closed() == errors.OPERATOR_CHANGED
        with raw_stream(channel, path, metadata["alice"]) as again:
            assert again.wait_closed().code in (Code.PERMISSION_DENIED, Code.UNAUTHENTICATED)
    watch(streams["bob"], UNAFFECTED, OTHER)
    assert not cancel_reasons(streams["bob"])


@pytest.mark.slow
@pytest.mark.parametrize("kind", OPERATOR_WATCHES)
def test_W24_enabling_authentication_ends_an_anonymous_operator_stream(setting, kind):
    setting.start("member")
    path, _field = OPERATOR_WATCHES[kind](create_keyspace(setting.member, "shop"))
    with Api(setting.address) as api, raw_stream(api._channel, path) as stream:
        watch(stream, WATCHED, KEY)
        setting.root.enable_auth()
        assert stream.wait_closed() == errors.AUTH_NOW_ENABLED


# Certificates


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("site")) as site:
        site.start_cluster()
        site.ctl("keyspace create shop")
        for line in ("user add root --no-password", "user grant-role root root"):
            site.ctl(f"--keyspace=shop {line}")
        site.proxy = site.start_proxy()
        site.issue("root", "--tenant shop", "shop-root")
        site.ctl("--keyspace=shop auth enable")
        yield site


PATTERN_CHANGES = {
    "own user": ["user add {name}-a --no-password"],
    "longer pattern": ["user add {name}-a* --pattern"],
    "pattern's role": ["user revoke-role {name}-* {name}"],
    "deleted pattern": ["user delete {name}-*"],
    "per-user permission": ["role revoke-permission {name} /{name}/{{user}}/ --prefix --per-user"],
}


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("route", ["member", "proxy", "tenant"])
@pytest.mark.parametrize("change", PATTERN_CHANGES)
def test_W24_certificate_that_loses_its_pattern_loses_its_watch(site, route, change):
    name = f"{route}{list(PATTERN_CHANGES).index(change)}"
    server = site.members[0] if route == "member" else site.proxy
    is_tenant = route == "tenant"
    admin = {"server": site.proxy, "tls": site.tls("root", "shop-root")} if is_tenant else {}
    key = f"/{name}/{name}-a/key"
    for line in (
        f"user add {name}-* --pattern",
        f"user add {name}.owner --no-password",
        f"role add {name}",
        f"role add {name}.all",
        f"role grant-permission {name} read /{name}/{{user}}/ --prefix --per-user",
        f"role grant-permission {name}.all read /{name}/ --prefix",
        f"user grant-role {name}-* {name}",
        f"user grant-role {name}.owner {name}.all",
    ):
        site.ctl(line, **admin)
    with ExitStack() as stack:
        owner, agent = streams = [
            stack.enter_context(raw_stream(stack.enter_context(grpc_channel(server.address, tls)), methods.WATCH))
            for tls in (site.issue(user, "--tenant shop" * is_tenant) for user in (f"{name}.owner", f"{name}-a"))
        ]
        for stream in streams:
            watch(stream, WATCHED, key.encode())
        for line in (*PATTERN_CHANGES[change], f"put {key} later"):
            site.ctl(line.format(name=name), **admin)
        owner.wait(lambda _replies: events_of(owner, WATCHED))
        assert agent.wait(lambda _replies: cancel_reasons(agent)) == {WATCHED: DENIED}
        assert (events_of(agent, WATCHED), agent.status, cancel_reasons(owner)) == ([], None, {})


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.parametrize("route", ["member", "proxy"])
def test_W24_enabling_authentication_judges_a_certificate_by_its_name(tmp_path, route):
    with Site(tmp_path) as site, ExitStack() as stack:
        site.start_cluster(flags={"enable-auth": "false"})
        server = site.members[0] if route == "member" else site.start_proxy()
        for line in ("role add r", "role grant-permission r read k", "user add alice --no-password"):
            site.ctl(line)
        for line in ("user grant-role alice r", "user add root --no-password", "user grant-role root root"):
            site.ctl(line)
        alice, stranger, nameless = streams = [
            stack.enter_context(raw_stream(stack.enter_context(grpc_channel(server.address, tls)), methods.WATCH))
            for tls in (site.issue("alice"), site.issue("stranger"), site.issue("nameless", "--no-common-name"))
        ]
        for stream in streams:
            watch(stream, WATCHED, b"k")
        site.ctl("auth enable")
        site.ctl("put k later")
        alice.wait(lambda _replies: events_of(alice, WATCHED))
        assert stranger.wait(lambda _replies: cancel_reasons(stranger)) == {WATCHED: DENIED}
        assert nameless.wait_closed().code == Code.UNAVAILABLE
        assert events_of(stranger, WATCHED) == events_of(nameless, WATCHED) == []


# The v2 API


V2_READ = {"kv": {"read": ["/app/*"]}}
V2_CHANGES = {
    "role": ("PUT", "users/app", {"user": "app", "revoke": ["app"]}, False),
    "permission": ("PUT", "roles/app", {"role": "app", "revoke": V2_READ}, False),
    "user": ("DELETE", "users/app", None, False),
    "password": ("PUT", "users/app", {"user": "app", "password": "new"}, True),
    "other role": ("PUT", "roles/unused", {"role": "unused"}, True),
}


@pytest.mark.slow
@pytest.mark.parametrize("is_stream", ["true", "false"])
@pytest.mark.parametrize(("method", "path", "body", "continues"), V2_CHANGES.values(), ids=V2_CHANGES)
def test_v2_watch_ends_with_its_permission(is_stream, method, path, body, continues):
    with start_in_process(V2_FLAGS) as member, V2(member.address, auth=("root", "r")) as root:
        for setup_path, setup_body in (
            ("users/root", {"user": "root", "password": "r"}),
            ("roles/app", {"role": "app", "permissions": V2_READ}),
            ("roles/guest", {"role": "guest"}),
            ("users/app", {"user": "app", "password": "a", "roles": ["app"]}),
            ("enable", None),
        ):
            assert root.call("PUT", f"auth/{setup_path}", json=setup_body).status < 300
        with V2(member.address, auth=("app", "a")) as app, app.open("keys/app/k", {"stream": is_stream}) as waiting:
            assert waiting.status == 200
            assert root.call(method, f"auth/{path}", json=body).status < 300
            root.set("/app/k", "later")
            event = waiting.next()
            assert (event and event["node"]["value"]) == ("later" if continues else None)
