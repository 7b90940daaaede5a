"""The plain HTTP endpoints (behaviour HT1-HT24)."""

from __future__ import annotations

import gzip

import orjson
import pytest

from kvorum.node.flags.command_line import REDACTED
from kvorum.node.front.http.health_checks import HealthChecks
from kvorum.node.front.http.routes import ClientHttp, HttpRoutes, MetricsHttp
from kvorum.node.front.http.scrapes import accepts_gzip
from kvorum.pb.rpc_pb2 import AlarmType
from kvorum.server.http_access import HttpAccess
from kvorum.server.json_api.gateway import JsonGateway
from tests.fakes import Clock
from tests.http_fake import FakeExchange, run_inline
from tests.node.front.http.fakes import FakeMember

TEXT = "text/plain; charset=utf-8"
LIMIT_S = 7.0


class World:
    """A client listener and a metrics listener of one front."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.member = FakeMember()
        self.pages = HttpRoutes(self.member, HealthChecks(self.member, self.clock.call_later, LIMIT_S), run_inline)
        gateway = JsonGateway(
            unary={},
            streams={},
            call_later=self.clock.call_later,
            run_in_thread=run_inline,
            message_bytes=1000,
            json=orjson,
        )
        self.client = ClientHttp(HttpAccess(), self.pages, gateway)
        self.metrics = MetricsHttp(self.pages)

    def request(self, target: str, method: str = "GET", headers: dict[str, str] | None = None) -> FakeExchange:
        exchange = FakeExchange(method, target, headers)
        self.client.handle(exchange)
        return exchange


@pytest.fixture
def world() -> World:
    return World()


def test_ht1_health_returns_200_after_alarm_check_and_linearizable_read(world: World) -> None:
    exchange = world.request("/health")
    assert (exchange.status, exchange.reply) == (200, b'{"health":"true","reason":""}')
    assert world.member.probed == ["alarms", "linearizable"]
    assert not world.clock.running


@pytest.mark.parametrize(
    ("alarms", "reason"),
    [
        ([AlarmType.NOSPACE], "ALARM NOSPACE"),
        ([AlarmType.CORRUPT, AlarmType.NOSPACE], "ALARM CORRUPT"),
        ([9], "ALARM UNKNOWN"),
    ],
)
def test_ht2_health_returns_503_with_first_active_alarm(world: World, alarms: list[int], reason: str) -> None:
    world.member.active = alarms
    exchange = world.request("/health")
    assert (exchange.status, exchange.reply) == (503, b'{"health":"false","reason":"%s"}\n' % reason.encode())
    assert not world.clock.running


def test_ht2_health_returns_503_without_leader(world: World) -> None:
    world.member.leader = False
    exchange = world.request("/health")
    assert (exchange.status, exchange.json["reason"]) == (503, "RAFT NO LEADER")


def test_ht2_health_returns_503_if_read_fails(world: World) -> None:
    world.member.read_errors = {False: "etcdserver: leader changed"}
    exchange = world.request("/health")
    assert (exchange.status, exchange.json["reason"]) == (503, "RANGE ERROR:etcdserver: leader changed")


def test_ht2_health_reports_alarm_before_no_leader_before_read_error(world: World) -> None:
    world.member.leader = False
    world.member.read_errors = {False: "x"}
    assert world.request("/health").json["reason"] == "RAFT NO LEADER"
    world.member.active = [AlarmType.NOSPACE]
    assert world.request("/health").json["reason"] == "ALARM NOSPACE"


@pytest.mark.parametrize("unresponsive", ["linearizable", "alarms"])
def test_ht2_health_fails_if_probe_times_out(world: World, unresponsive: str) -> None:
    world.member.unresponsive = {unresponsive}
    exchange = world.request("/health")
    assert exchange.status is None
    (timer,) = world.clock.running
    assert timer.delay_s == LIMIT_S
    timer.fire()
    assert exchange.json == {"health": "false", "reason": "RANGE ERROR:etcdserver: request timed out"}
    assert exchange.finished


def test_probe_result_after_timeout_is_ignored(world: World) -> None:
    world.member.unresponsive = {"linearizable"}
    exchange = world.request("/health")
    world.clock.running[0].fire()
    world.member.held[0]()
    assert exchange.status == 503


def test_ht2_health_returns_503_if_alarms_are_unavailable(world: World) -> None:
    world.member.active = None
    assert world.request("/health").status == 503


def test_ht3_health_ignores_excluded_alarms(world: World) -> None:
    world.member.active = [AlarmType.NOSPACE, AlarmType.CORRUPT]
    assert world.request("/health?exclude=NOSPACE").json["reason"] == "ALARM CORRUPT"
    assert world.request("/health?exclude=NOSPACE&exclude=CORRUPT").status == 200
    assert world.request("/health?exclude=nospace").json["reason"] == "ALARM NOSPACE"


def test_ht3_serializable_health_needs_no_leader(world: World) -> None:
    world.member.leader = False
    assert world.request("/health?serializable=true").status == 200
    assert world.member.probed == ["alarms", "serializable"]
    assert world.request("/health?serializable=1").json["reason"] == "RAFT NO LEADER"
    assert world.request("/health?anything=else").json["reason"] == "RAFT NO LEADER"


@pytest.mark.parametrize("method", ["POST", "HEAD", "PUT", "DELETE"])
@pytest.mark.parametrize("path", ["/health", "/livez", "/readyz", "/readyz/non_learner", "/version", "/debug/vars"])
def test_ht4_non_get_method_returns_405(world: World, path: str, method: str) -> None:
    exchange = world.request(path, method)
    assert (exchange.status, exchange.reply) == (405, b"Method Not Allowed\n")
    assert exchange.reply_headers["allow"] == "GET"
    assert exchange.reply_headers["content-type"] == TEXT


def test_ht5_health_content_type_is_text_plain(world: World) -> None:
    assert world.request("/health").reply_headers["content-type"] == TEXT
    world.member.leader = False
    assert world.request("/health").reply_headers["content-type"] == TEXT


def test_health_successes_and_failures_are_counted(world: World) -> None:
    world.request("/health")
    world.request("/health")
    world.member.leader = False
    world.request("/health")
    assert (world.pages.health_success, world.pages.health_failures) == (2, 1)


@pytest.mark.parametrize(
    ("path", "checks"),
    [
        ("/livez", ["serializable_read"]),
        ("/readyz", ["data_corruption", "serializable_read", "linearizable_read", "non_learner"]),
    ],
)
def test_ht6_and_ht7_livez_and_readyz_return_ok_and_list_checks_if_verbose(
    world: World, path: str, checks: list[str]
) -> None:
    exchange = world.request(path)
    assert (exchange.status, exchange.reply) == (200, b"ok\n")
    assert exchange.reply_headers["content-type"] == TEXT
    lines = world.request(path + "?verbose").reply.decode()
    assert lines == "".join(f"[+]{check} ok\n" for check in checks) + "ok\n"
    assert world.request(path + "?verbose=false").reply.decode() == lines
    assert not world.clock.running


def test_ht8_failing_readyz_lists_all_checks_without_verbose(world: World) -> None:
    world.member.read_errors = {False: "etcdserver: request timed out"}
    exchange = world.request("/readyz")
    assert exchange.status == 503
    assert exchange.reply.decode() == (
        "[+]data_corruption ok\n"
        "[+]serializable_read ok\n"
        "[-]linearizable_read failed: etcdserver: request timed out\n"
        "[+]non_learner ok\n"
    )
    assert world.request("/livez").status == 200


def test_ht8_readyz_fails_checks_that_time_out(world: World) -> None:
    world.member.unresponsive = {"linearizable", "alarms"}
    exchange = world.request("/readyz")
    assert exchange.status is None
    for timer in world.clock.running:
        timer.fire()
    assert exchange.status == 503
    assert exchange.reply.count(b"failed: etcdserver: request timed out\n") == 2


@pytest.mark.parametrize(
    "path",
    ["/livez/serializable_read"]
    + [f"/readyz/{name}" for name in ("data_corruption", "serializable_read", "linearizable_read", "non_learner")],
)
def test_ht9_each_check_has_own_subpath(world: World, path: str) -> None:
    assert world.request(path).reply == b"ok\n"
    name = path.rpartition("/")[2]
    assert world.request(path + "?verbose").reply == b"[+]%s ok\nok\n" % name.encode()


@pytest.mark.parametrize("path", ["/livez/linearizable_read", "/readyz/nope", "/readyz/", "/livez/serializable_read/"])
def test_ht9_unknown_check_returns_404(world: World, path: str) -> None:
    assert world.request(path).status == 404


def test_ht9_exclude_is_ignored_on_single_check_path(world: World) -> None:
    world.member.learner = True
    exchange = world.request("/readyz/non_learner?exclude=non_learner")
    assert (exchange.status, exchange.reply) == (503, b"[-]non_learner failed: not supported for learner\n")


def test_ht10_excluded_checks_are_skipped(world: World) -> None:
    world.member.learner = True
    world.member.active = [AlarmType.CORRUPT]
    assert world.request("/readyz?exclude=non_learner").status == 503
    assert world.request("/readyz?exclude=non_learner&exclude=data_corruption&exclude=unknown").reply == b"ok\n"
    assert world.request("/livez?exclude=serializable_read").reply == b"ok\n"


def test_ht11_failed_checks_report_expected_messages(world: World) -> None:
    world.member.learner = True
    world.member.active = [AlarmType.NOSPACE, AlarmType.CORRUPT]
    world.member.read_errors = {True: "first", False: "second"}
    assert world.request("/readyz").reply.decode() == (
        "[-]data_corruption failed: alarm activated: CORRUPT\n"
        "[-]serializable_read failed: first\n"
        "[-]linearizable_read failed: second\n"
        "[-]non_learner failed: not supported for learner\n"
    )


def test_ht12_nospace_alarm_fails_only_the_health_endpoint(world: World) -> None:
    world.member.active = [AlarmType.NOSPACE]
    assert [world.request(path).status for path in ("/livez", "/readyz", "/health")] == [200, 200, 503]


def test_health_checks_are_counted_by_outcome(world: World) -> None:
    world.request("/livez")
    world.member.read_errors = {True: "x"}
    world.request("/livez")
    counts = world.pages.metrics()["etcd_server_healthchecks_total"]
    assert counts == [[["serializable_read", "success", "livez"], 1], [["serializable_read", "error", "livez"], 1]]
    assert b'etcd_server_healthcheck{name="serializable_read",type="livez"} 0\n' in world.request("/metrics").reply


def test_ht15_version_reports_server_cluster_and_storage_versions(world: World) -> None:
    exchange = world.request("/version")
    assert exchange.reply == b'{"etcdserver":"3.7.0","etcdcluster":"3.7.0","storage":"3.7.0"}'
    assert exchange.reply_headers["content-type"] == "application/json"
    world.member.version = None
    assert world.request("/version").json == {"etcdserver": "3.7.0", "etcdcluster": "not_decided", "storage": "unknown"}


def test_unclean_path_redirects_to_clean_path(world: World) -> None:
    for listener in (world.client, world.metrics):
        exchange = FakeExchange("GET", "//health?serializable=true")
        listener.handle(exchange)
        assert (exchange.status, exchange.reply_headers["location"]) == (307, "/health?serializable=true")
    assert world.request("//v3/kv/range", "POST").reply_headers["location"] == "/v3/kv/range"
    assert world.request("/v3").reply_headers["location"] == "/v3/"
    without_gateway = FakeExchange("GET", "/v3")
    ClientHttp(HttpAccess(), world.pages, None).handle(without_gateway)
    assert without_gateway.status == 404


def test_ht16_metrics_endpoint_serves_prometheus_text(world: World) -> None:
    exchange = world.request("/metrics")
    assert exchange.status == 200
    assert exchange.reply_headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
    assert "content-encoding" not in exchange.reply_headers
    for line in (
        b"etcd_mvcc_put_total 3",
        b'etcd_server_id{server_id="8e9e05c52164694d"} 1',
        b'etcd_server_version{server_version="3.7.0"} 1',
        b'etcd_cluster_version{cluster_version="3.7"} 1',
        b'kvorum_process_up{process="watch"} 0',
    ):
        assert line + b"\n" in exchange.reply


def test_ht16_metrics_are_gzipped_if_accepted(world: World) -> None:
    exchange = world.request("/metrics", headers={"Accept-Encoding": "deflate, gzip;q=1.0"})
    assert exchange.reply_headers["content-encoding"] == "gzip"
    assert gzip.decompress(exchange.reply) == world.request("/metrics").reply


@pytest.mark.parametrize(
    ("accept", "zipped"),
    [
        *(("", False), ("gzip", True), ("*", True), ("identity", False), ("gzip;q=0", False), ("GZIP ; Q=0.5", True)),
        *(("gzip;q=0.000", False), ("br, deflate", False), ("gzipped", False), ("br,gzip", True)),
    ],
)
def test_ht16_accept_encoding_parsing_honours_wildcard_and_q_zero(accept: str, zipped: bool) -> None:
    assert accepts_gzip(accept) == zipped


def test_ht17_debug_vars_has_redacted_cmdline_and_raft_status(world: World) -> None:
    exchange = world.request("/debug/vars")
    assert exchange.reply_headers["content-type"] == "application/json; charset=utf-8"
    assert exchange.json["cmdline"] == ["kvorum", "--name", "a", "--discovery-password", REDACTED]
    assert exchange.json.keys() == {"cmdline", "file_descriptor_limit", "memstats", "raft.status"}
    assert exchange.json["raft.status"] == {
        "id": "8e9e05c52164694d",
        "term": 2,
        "commit": 10,
        "lead": "8e9e05c52164694d",
        "raftState": "StateLeader",
        "applied": 9,
    }
    world.member.states = {}
    assert world.request("/debug/vars").json["raft.status"] == {}


@pytest.mark.parametrize("method", ["GET", "POST", "PUT"])
@pytest.mark.parametrize(
    "path",
    [
        *("/", "/config/local/log", "/v2/keys", "/v2/members", "/v3alpha/kv/range", "/v3x", "/health/", "/version/"),
        *("/debug/pprof/", "http://[::1/health"),
    ],
)
def test_ht18_to_ht20_unknown_paths_return_404(world: World, path: str, method: str) -> None:
    exchange = world.request(path, method)
    assert (exchange.status, exchange.reply) == (404, b"404 page not found\n")
    assert exchange.reply_headers["content-type"] == TEXT


def test_j17_unknown_v3_path_returns_gateway_json_404(world: World) -> None:
    assert world.request("/v3/nope").json == {"code": 5, "message": "Not Found"}
    assert world.request("/v3beta/nope", "POST").json == {"code": 5, "message": "Not Found"}


def test_j20_v3_paths_return_404_with_gateway_disabled(world: World) -> None:
    client = ClientHttp(HttpAccess(), world.pages, None)
    for path, status in (("/v3/kv/range", 404), ("/v3/", 404), ("/health", 200)):
        exchange = FakeExchange("GET", path)
        client.handle(exchange)
        assert exchange.status == status


def test_j28_pages_carry_the_cors_headers(world: World) -> None:
    for path in ("/health", "/nowhere", "/metrics", "/v3/nope"):
        assert world.request(path).reply_headers["access-control-allow-origin"] == "*"
    assert world.request("/nowhere", "OPTIONS").status == 200


@pytest.mark.parametrize(
    ("path", "status"),
    [
        *(("/metrics", 200), ("/health", 200), ("/livez", 200), ("/readyz", 200), ("/readyz/non_learner", 200)),
        *(("/version", 404), ("/debug/vars", 404), ("/v3/kv/range", 404), ("/", 404)),
    ],
)
def test_ht23_metrics_listener_serves_only_metrics_and_health_without_cors(
    world: World, path: str, status: int
) -> None:
    exchange = FakeExchange("GET", path, {"Origin": "http://a.b"})
    world.metrics.handle(exchange)
    assert exchange.status == status
    assert not any(name.startswith("access-control") for name in exchange.reply_headers)


def test_ht24_health_and_metrics_are_on_the_client_listener_too(world: World) -> None:
    assert [world.request(path).status for path in ("/metrics", "/health")] == [200, 200]


@pytest.mark.parametrize(
    ("errors", "failing"),
    [
        (("7.sst", ""), {"/health", "/health?serializable=true", "/readyz", "/readyz/data_corruption"}),
        (("", "7.sst"), {"/health", "/readyz"}),
    ],
)
def test_storage_errors_fail_readiness_but_not_liveness(world: World, errors, failing) -> None:
    world.member.storage_errors = errors
    for target in ("/health", "/health?serializable=true", "/readyz", "/readyz/data_corruption", "/livez"):
        exchange = world.request(target)
        assert (exchange.status, b"7.sst" in exchange.reply) == ((503, True) if target in failing else (200, False))
