"""From command line, environment and file to settings, or to etcd's error text and exit code (behaviour 22)."""

import pytest

from kvorum.base.net.urls import Url
from kvorum.base.telemetry.log import Level, LogFormat
from kvorum.node.flags import Exit, Start
from kvorum.node.flags.command_line import redact_argv
from kvorum.node.flags.gates import GATES
from kvorum.node.flags.table import FLAGS, IGNORED, Support
from kvorum.node.flags.values import ValueKind
from tests.node.flags.parsing import config, error, run


class TestDefaults:
    def test_no_arguments_give_default_settings(self) -> None:
        bare = config()
        assert bare.name == "default"
        assert bare.data_dir == "default.kvorum"
        assert bare.listen_client_urls == bare.advertise_client_urls == (Url("http", "localhost:2379"),)
        assert bare.listen_peer_urls == bare.initial_advertise_peer_urls == (Url("http", "localhost:2380"),)
        assert bare.initial_cluster == (("default", (Url("http", "localhost:2380"),)),)
        assert (bare.heartbeat_interval_s, bare.election_timeout_s) == (0.1, 1.0)
        assert (bare.max_txn_ops, bare.max_request_bytes) == (128, 1_572_864)
        assert bare.quota_backend_bytes == 2 * 1024**3
        assert bare.grpc_keepalive_interval_s == 7200
        assert bare.watch_progress_notify_interval_s == 600
        assert bare.client_tls is None
        assert not bare.auto_compaction.enabled
        assert (bare.log.level, bare.log.format, bare.log.outputs) == (Level.INFO, LogFormat.JSON, ("default",))
        assert bare.feature_gates == {"TxnModeWriteWithSharedBuffer", "FastLeaseKeepAlive"}
        assert bare.wal_path == "default.kvorum/member/wal"

    @pytest.mark.slow
    def test_every_flag_accepts_its_default_value(self) -> None:
        for flag in FLAGS.values():
            if flag.name not in ("config-file", "version", "listen-client-urls"):
                assert isinstance(run(f"--{flag.name}={flag.default}"), Start), flag.name

    def test_name_determines_default_data_dir_and_initial_cluster(self) -> None:
        named = config("--name", "a")
        assert named.data_dir == "a.kvorum"
        assert named.initial_cluster[0][0] == "a"

    def test_default_name_logs_warning(self) -> None:
        """S42."""
        result = run()
        assert isinstance(result, Start)
        assert result.log_records[0].msg.startswith(
            "it isn't recommended to use default name, please set a value for --name. "
        )


class TestForms:
    """S10-S15: the Go flag package."""

    @pytest.mark.parametrize(
        "arguments", [("-name", "x"), ("--name", "x"), ("-name=x",), ("--name=x",), ("--name", "y", "--name", "x")]
    )
    def test_flag_accepts_one_or_two_hyphens_and_space_or_equals(self, arguments: tuple[str, ...]) -> None:
        assert config(*arguments).name == "x"

    def test_value_may_start_with_hyphen_and_contain_equals_sign(self) -> None:
        assert config("--initial-cluster-token", "-a=b").initial_cluster_token == "-a=b"

    def test_boolean_flag_takes_value_only_after_equals_sign(self) -> None:
        assert config("--unsafe-no-fsync").unsafe_no_fsync
        assert not config("--pre-vote=false").pre_vote
        assert error("--pre-vote", "false") == ("failed to verify flags", '"false" is not a valid flag')

    def test_double_hyphen_ends_flag_parsing(self) -> None:
        assert error("--", "--name") == ("failed to verify flags", '"--name" is not a valid flag')
        assert isinstance(run("--"), Start)

    @pytest.mark.parametrize("argument", ["foo", "-", "help", ""])
    def test_positional_argument_is_rejected(self, argument: str) -> None:
        """S12, S13."""
        assert error(argument, "--nope") == ("failed to verify flags", f'"{argument}" is not a valid flag')

    @pytest.mark.parametrize(
        ("arguments", "text"),
        [
            (("--nope",), "flag provided but not defined: -nope"),
            (("-nope=1",), "flag provided but not defined: -nope"),
            (("--proxy=yes",), 'invalid value "yes" for flag -proxy: invalid value'),
            (("--experimental-enable-v2v3=x",), "flag provided but not defined: -experimental-enable-v2v3"),
            (("---x",), "bad flag syntax: ---x"),
            (("-=x",), "bad flag syntax: -=x"),
            (("--=x",), "bad flag syntax: --=x"),
            (("--heartbeat-interval",), "flag needs an argument: -heartbeat-interval"),
            (("--heartbeat-interval=abc",), 'invalid value "abc" for flag -heartbeat-interval: parse error'),
            (("--heartbeat-interval", "-1"), 'invalid value "-1" for flag -heartbeat-interval: parse error'),
            (("--max-txn-ops=",), 'invalid value "" for flag -max-txn-ops: parse error'),
            (
                ("--snapshot-count=99999999999999999999999",),
                'invalid value "99999999999999999999999" for flag -snapshot-count: value out of range',
            ),
            (("--grpc-keepalive-min-time=5",), 'invalid value "5" for flag -grpc-keepalive-min-time: parse error'),
            (("--pre-vote=maybe",), 'invalid boolean value "maybe" for -pre-vote: parse error'),
            (
                ("--max-concurrent-streams=x",),
                'invalid value "x" for flag -max-concurrent-streams: strconv.ParseUint: parsing "x": invalid syntax',
            ),
            (
                ("--listen-client-urls=foo://a",),
                'invalid value "foo://a" for flag -listen-client-urls: '
                "URL scheme must be http, https, unix, or unixs: foo://a",
            ),
            (("--initial-cluster-state=foo",), 'invalid value "foo" for flag -initial-cluster-state: invalid value'),
            (("--v2-deprecation=never",), 'invalid value "never" for flag -v2-deprecation: invalid value'),
            (("--discovery-fallback=wait",), 'invalid value "wait" for flag -discovery-fallback: invalid value'),
            (
                ("--feature-gates=Foo=true",),
                'invalid value "Foo=true" for flag -feature-gates: unrecognized feature gate: Foo',
            ),
        ],
    )
    def test_unparsable_flag_exits_2_with_usage(self, arguments: tuple[str, ...], text: str) -> None:
        """S10, S11, S22, S24, S28, S45-S48."""
        result = run(*arguments)
        assert isinstance(result, Exit)
        assert result.code == 2
        assert result.stderr.startswith(f"{text}\nUsage:\n")
        assert (result.stdout, result.log_records) == ("", ())

    @pytest.mark.parametrize("flag", ["--help", "-h", "-help"])
    def test_help_lists_every_flag_and_feature_gate(self, flag: str) -> None:
        result = run("--name", "x", flag)
        assert isinstance(result, Exit)
        assert (result.code, result.stderr) == (0, "")
        for name in FLAGS:
            assert f"  --{name} '" in result.stdout
        for name in GATES:
            assert f"  {name}=" in result.stdout
        assert max(map(len, result.stdout.splitlines())) <= 120

    def test_version_prints_four_etcd_lines_then_kvorum_version(self) -> None:
        """S14."""
        result = run("--version")
        assert isinstance(result, Exit)
        assert (result.code, result.stderr) == (0, "")
        lines = result.stdout.splitlines()
        assert lines[0] == "etcd Version: 3.7.0"
        heads = [line.partition(": ")[0] for line in lines]
        assert heads == ["etcd Version", "Git SHA", "Go Version", "Go OS/Arch", "kvorum Version"]

    @pytest.mark.parametrize("name", sorted(IGNORED))
    def test_obsolete_flags_are_accepted_and_ignored(self, name: str) -> None:
        """S44."""
        result = run(f"--{name}", f"-{name}=5", "--name", "x")
        assert isinstance(result, Start)
        assert result.config.name == "x"
        assert error(f"--{name}", "5")[1] == '"5" is not a valid flag'


class TestEnvironment:
    def test_environment_variable_sets_flag_and_is_logged(self) -> None:
        """S3."""
        result = run(environ={"ETCD_HEARTBEAT_INTERVAL": "50"})
        assert isinstance(result, Start)
        assert result.config.heartbeat_interval_s == 0.05
        note = result.log_records[0]
        assert (note.level, note.msg) == (Level.INFO, "recognized and used environment variable")
        assert note.fields == {"variable_name": "ETCD_HEARTBEAT_INTERVAL", "variable_value": "50"}

    @pytest.mark.parametrize("value", ["x", ""])
    def test_setting_both_environment_variable_and_flag_is_fatal(self, value: str) -> None:
        """S1."""
        result = run("--name", "y", environ={"ETCD_NAME": value})
        assert isinstance(result, Exit)
        assert result.code == 1
        note = result.log_records[-1]
        assert (note.level, note.fields) == (Level.FATAL, {"environment_variable": "ETCD_NAME"})
        assert note.msg == (
            "conflicting environment variable is shadowed by corresponding command-line flag "
            "(either unset environment variable or disable flag))"
        )

    def test_empty_environment_variable_is_treated_as_unset(self) -> None:
        """S4."""
        assert config(environ={"ETCD_NAME": ""}).name == "default"

    def test_unknown_etcd_environment_variable_logs_warning(self) -> None:
        """S2, S6, S7."""
        environ = {"ETCD_FOO": "1", "ETCD_VERSION": "1", "ETCD_UNSUPPORTED_ARCH": "arm64", "PATH": "x"}
        result = run("--name=a", "--data-dir=a", environ=environ)
        assert isinstance(result, Start)
        assert [(note.level, note.msg, dict(note.fields)) for note in result.log_records] == [
            (Level.WARN, "cannot set special environment variable", {"key": "ETCD_VERSION", "value": "1"}),
            (Level.WARN, "unrecognized environment variable", {"environment_variable": "ETCD_FOO"}),
        ]

    @pytest.mark.parametrize(
        ("variable", "value", "text"),
        [
            ("ETCD_HEARTBEAT_INTERVAL", "abc", 'invalid value "abc" for ETCD_HEARTBEAT_INTERVAL: parse error'),
            ("ETCD_PRE_VOTE", "x", 'invalid value "x" for ETCD_PRE_VOTE: parse error'),
            ("ETCD_INITIAL_CLUSTER_STATE", "x", 'invalid value "x" for ETCD_INITIAL_CLUSTER_STATE: invalid value'),
        ],
    )
    def test_invalid_environment_variable_value_is_rejected(self, variable: str, value: str, text: str) -> None:
        """S5."""
        assert error(environ={variable: value}) == ("failed to verify flags", text)


CLIENTS = ("--listen-client-urls=https://127.0.0.1:1", "--advertise-client-urls=https://127.0.0.1:1")


DISCOVERY, TRACING = "discovery-endpoints", "enable-distributed-tracing"
DEPENDENT_FLAGS = {
    "discovery-dial-timeout": ("1s", DISCOVERY),
    "discovery-request-timeout": ("1s", DISCOVERY),
    "discovery-keepalive-time": ("1s", DISCOVERY),
    "discovery-keepalive-timeout": ("1s", DISCOVERY),
    "discovery-insecure-transport": ("false", DISCOVERY),
    "discovery-insecure-skip-tls-verify": ("true", DISCOVERY),
    "discovery-cert": ("x", DISCOVERY),
    "discovery-key": ("x", DISCOVERY),
    "discovery-cacert": ("x", DISCOVERY),
    "discovery-user": ("x", DISCOVERY),
    "discovery-password": ("x", DISCOVERY),
    "discovery-srv-name": ("x", "discovery-srv"),
    "discovery-proxy": ("x", "discovery"),
    "discovery-fallback": ("proxy", "discovery"),
    "proxy-failure-wait": ("1", "proxy"),
    "proxy-refresh-interval": ("1", "proxy"),
    "proxy-dial-timeout": ("1", "proxy"),
    "proxy-write-timeout": ("1", "proxy"),
    "proxy-read-timeout": ("1", "proxy"),
    "client-cert-file": ("x", "proxy"),
    "client-key-file": ("x", "proxy"),
    "distributed-tracing-address": ("x", TRACING),
    "distributed-tracing-service-name": ("x", TRACING),
    "distributed-tracing-instance-id": ("x", TRACING),
    "distributed-tracing-sampling-rate": ("7", TRACING),
    "log-rotation-config-json": ("{}", "enable-log-rotation"),
}
"""Flags that only take effect with another flag: (a value, the other flag)."""


ONE_VALUE = {
    "config-file",
    "data-dir",
    "feature-gates",
    "logger",
    "socket-reuse-address",
    "v2-deprecation",
    "version",
}
"""Flags that have only one valid value, or are tested separately."""

DISCOVERY_FLAGS = ("--discovery-endpoints=https://a:1", "--discovery-token=t")
SECURE = (*CLIENTS, "--auto-tls")
TRACED = "--enable-distributed-tracing"
PAIR = ("x", "y")
TWO_VALUES: dict[str, tuple[str, ...]] = {
    "link-transport": ("auto", "zeromq"),
    "memory-limit": ("", "1GiB"),
    "force-new-cluster-bump-revision": ("clock", "0"),
    "audit-log-reads": ("false", "true", "--audit-log-path=audit.log"),
    "prefer-cluster-retention": ("false", "true", "--auto-compaction-retention=8"),
    "initial-retention": ("", "8h"),
    "listen-client-urls": ("http://127.0.0.1:7", "http://127.0.0.1:8", "--advertise-client-urls=http://a:1"),
    "join": (*PAIR, "--address=a"),
    "address": (*PAIR, "--join=a"),
    "cluster-secret": (*PAIR, "--join=a", "--address=a"),
    "peer-secret": (*PAIR, "--join=a", "--address=a"),
    "certificate-hosts": (*PAIR, "--join=a", "--address=a", "--cluster-secret=s"),
    "enable-auth": ("false", "true", "--join=a", "--address=a", "--cluster-secret=s"),
    "restore-allowed-cn": (*PAIR, "--join=a", "--address=a"),
    "repair-interval": ("1h", "2h", "--join=a", "--address=a"),
    "initial-cluster": ("a=http://a:1", "a=http://a:2"),
    "initial-cluster-state": ("new", "existing"),
    "discovery-endpoints": (*PAIR, "--discovery-token=t"),
    "discovery-token": (*PAIR, "--discovery-endpoints=a:1"),
    "discovery-dial-timeout": ("1s", "2s", *DISCOVERY_FLAGS),
    "discovery-request-timeout": ("1s", "2s", *DISCOVERY_FLAGS),
    "discovery-keepalive-time": ("20s", "30s", *DISCOVERY_FLAGS),
    "discovery-keepalive-timeout": ("1s", "2s", *DISCOVERY_FLAGS),
    "discovery-insecure-transport": ("true", "false", *DISCOVERY_FLAGS),
    "discovery-insecure-skip-tls-verify": ("true", "false", *DISCOVERY_FLAGS),
    "discovery-cert": (*PAIR, "--discovery-key=k", *DISCOVERY_FLAGS),
    "discovery-key": (*PAIR, "--discovery-cert=c", *DISCOVERY_FLAGS),
    "discovery-cacert": (*PAIR, *DISCOVERY_FLAGS),
    "discovery-user": (*PAIR, "--discovery-password=p", *DISCOVERY_FLAGS),
    "discovery-password": (*PAIR, "--discovery-user=u", *DISCOVERY_FLAGS),
    "discovery": ("http://a/1", "http://a/2"),
    "discovery-proxy": (*PAIR, "--discovery=http://a/1"),
    "discovery-fallback": ("exit", "proxy", "--discovery=http://a/1"),
    "proxy": ("on", "readonly"),
    "client-cert-file": (*PAIR, "--client-key-file=k", "--proxy=on"),
    "client-key-file": (*PAIR, "--client-cert-file=c", "--proxy=on"),
    "cert-file": (*PAIR, "--key-file=k", *CLIENTS),
    "key-file": (*PAIR, "--cert-file=c", *CLIENTS),
    "client-cert-auth": ("true", "false", *SECURE, "--trusted-ca-file=ca"),
    "auto-tls": ("true", "false", "--proxy=on"),
    "trusted-ca-file": (*PAIR, *SECURE),
    "client-crl-file": (*PAIR, *SECURE, "--trusted-ca-file=ca"),
    "client-cert-allowed-hostname": (*PAIR, *SECURE, "--trusted-ca-file=ca"),
    "peer-client-cert-auth": ("true", "false", "--peer-trusted-ca-file=ca"),
    "peer-crl-file": (*PAIR, "--peer-trusted-ca-file=ca"),
    "peer-cert-allowed-cn": (*PAIR, "--peer-trusted-ca-file=ca"),
    "peer-cert-allowed-hostname": (*PAIR, "--peer-trusted-ca-file=ca"),
    "cors": ("http://a", "http://b"),
    "cipher-suites": ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"),
    "tls-min-version": ("TLS1.2", "TLS1.3"),
    "tls-max-version": ("TLS1.2", "TLS1.3"),
    "peer-cert-file": (*PAIR, "--peer-key-file=k"),
    "peer-key-file": (*PAIR, "--peer-cert-file=c"),
    "peer-client-cert-file": (*PAIR, "--peer-client-key-file=k"),
    "peer-client-key-file": (*PAIR, "--peer-client-cert-file=c"),
    "log-level": ("warn", "error"),
    "log-format": ("json", "console"),
    "enable-log-rotation": ("true", "false", "--log-outputs=f"),
    "log-rotation-config-json": ("{}", '{"maxage": 1}', "--log-outputs=f", "--enable-log-rotation"),
    "auth-token": ("simple", "jwt,pub-key=p,priv-key=k,sign-method=RS256"),
    "auto-compaction-mode": ("periodic", "revision", "--auto-compaction-retention=1"),
    "auto-compaction-retention": ("1", "2"),
    "metrics": ("basic", "extensive"),
    "distributed-tracing-address": (*PAIR, TRACED),
    "distributed-tracing-service-name": (*PAIR, TRACED),
    "distributed-tracing-instance-id": (*PAIR, TRACED),
    "distributed-tracing-sampling-rate": ("1", "2", TRACED),
}
"""Two valid values, then any required flags, for flags that do not accept every value of their kind."""

OTHER_VALUE_BY_KIND = {
    ValueKind.STRING: lambda _default: "x",
    ValueKind.BOOL: lambda default: "false" if default == "true" else "true",
    ValueKind.INT: lambda default: str(int(default) + 1),
    ValueKind.UINT: lambda default: str(int(default) + 1),
    ValueKind.UINT32: lambda default: str(int(default) - 1),
    ValueKind.DURATION: lambda _default: "77s",
    ValueKind.URLS: lambda _default: "http://127.0.0.1:7",
    ValueKind.STRINGS: lambda _default: "x",
}


class TestChecks:
    @pytest.mark.parametrize(
        ("arguments", "text"),
        [
            (("--heartbeat-interval=0",), "--heartbeat-interval must be >0 (set to 0ms)"),
            (("--election-timeout=0",), "--election-timeout must be >0 (set to 0ms)"),
            (
                ("--election-timeout=100",),
                "--election-timeout[100ms] should be at least as 5 times as --heartbeat-interval[100ms]",
            ),
            (
                ("--election-timeout=60000",),
                "--election-timeout[60000ms] is too long, and should be set less than 50000ms",
            ),
            (
                ("--listen-client-urls=http://127.0.0.1:1",),
                "--advertise-client-urls is required when --listen-client-urls is set explicitly",
            ),
            (
                ("--listen-client-urls=http://example.com:2379", "--advertise-client-urls=http://a:1"),
                "expected IP in URL for binding (http://example.com:2379)",
            ),
            (
                ("--listen-client-urls=http://:2379", "--advertise-client-urls=http://a:1"),
                "expected IP in URL for binding (http://:2379)",
            ),
            (("--listen-peer-urls=http://a:1",), "expected IP in URL for binding (http://a:1)"),
            (("--listen-metrics-urls=http://a:1",), "expected IP in URL for binding (http://a:1)"),
            (
                ("--advertise-client-urls=http://:2379",),
                '--advertise-client-urls "http://:2379" must be "host:port" (unexpected empty host (http://:2379))',
            ),
            (
                ("--initial-cluster=a=http://x:1", "--discovery-srv=x"),
                "multiple discovery or bootstrap flags are set. "
                'Choose one of "initial-cluster", "discovery-endpoints" or "discovery-srv"',
            ),
            (("--auto-compaction-mode=foo",), 'unknown auto-compaction-mode "foo"'),
            (("--auto-compaction-mode=",), "undefined auto-compaction-mode"),
            (("--logger=foo",), 'unknown logger option "foo"'),
            (("--log-level=foo",), 'unrecognized level: "foo"'),
            (("--log-outputs=default,stderr",), 'multi logoutput for "default" is not supported yet'),
            (("--discovery-token=x",), "both --discovery-token and --discovery-endpoints must be set"),
            (
                ("--discovery-token=x", "--discovery-endpoints=a,"),
                "--discovery-endpoints must not contain empty endpoints",
            ),
            (
                ("--feature-gates=LeaseCheckpointPersist=true",),
                "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint",
            ),
            (("--compact-hash-check-time=0s",), "--compact-hash-check-time must be >0 (set to 0s)"),
            (("--compact-hash-check-time=-1s",), "--compact-hash-check-time must be >0 (set to -1s)"),
            (
                ("--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"),
                "min version (TLS1.3) is greater than max version (TLS1.2)",
            ),
            (
                ("--tls-min-version=TLS1.3", "--cipher-suites=x"),
                "cipher suites cannot be configured when only TLS1.3 is enabled",
            ),
            (("--tls-min-version=x",), 'unexpected TLS version "x", must be one of: TLS1.2, TLS1.3'),
            (("--front-workers=0",), "--front-workers must be 1 to 64 (set to 0)"),
        ],
    )
    def test_invalid_settings_fail_flag_verification(self, arguments: tuple[str, ...], text: str) -> None:
        """S16, S18-S21, S23, S25-S30."""
        assert error(*arguments) == ("failed to verify flags", text)

    @pytest.mark.parametrize(
        ("arguments", "text"),
        [
            (
                CLIENTS,
                "TLS key/cert (--cert-file, --key-file) must be provided for client url https://127.0.0.1:1 "
                "with HTTPS scheme",
            ),
            (
                ("--listen-metrics-urls=https://127.0.0.1:1",),
                "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url",
            ),
            (
                ("--listen-client-http-urls=http://localhost:2379",),
                "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url "
                "http://localhost:2379",
            ),
            (
                (*CLIENTS, "--cert-file=c", "--key-file=k", "--client-cert-file=x"),
                "ClientKeyFile and ClientCertFile must both be present or both absent: key: , cert: x]",
            ),
            (("--cipher-suites=foo",), 'unexpected TLS cipher suite "foo"'),
            (
                ("--auto-compaction-retention=xx",),
                'error parsing CompactionRetention: time: invalid duration "xx"',
            ),
            (
                ("--initial-cluster=default",),
                "error setting up initial cluster: URL scheme must be http, https, unix, or unixs: ",
            ),
        ],
    )
    def test_invalid_tls_listener_or_cluster_settings_fail_startup(self, arguments: tuple[str, ...], text: str) -> None:
        """S17, S34, S36."""
        assert error(*arguments) == ("discovery failed", text)

    @pytest.mark.slow
    def test_every_supported_flag_affects_config(self) -> None:
        """A flag that is accepted but ignored is worse than a missing one."""
        for flag in FLAGS.values():
            if flag.support is not Support.SUPPORTED or flag.name in ONE_VALUE:
                continue
            values = TWO_VALUES.get(flag.name) or (flag.default, OTHER_VALUE_BY_KIND[flag.kind](flag.default))
            first, other = (config("--data-dir=a", *values[2:], f"--{flag.name}={value}") for value in values[:2])
            assert first != other, flag.name

    def test_flag_without_its_enabling_flag_logs_warning(self) -> None:
        for name, (value, other) in DEPENDENT_FLAGS.items():
            result = run(f"--{name}={value}", "--name=a", "--data-dir=a")
            assert isinstance(result, Start)
            assert [dict(note.fields) for note in result.log_records] == [{"flag": f"--{name}", "other": f"--{other}"}]

    @pytest.mark.parametrize(
        ("urls", "host"),
        [
            ("http://10.1.2.3:2380", "10.1.2.3"),
            ("http://127.0.0.1:2380,http://name:2380,http://0.0.0.0:2380,http://[fd00::0:1]:2380", "fd00::1"),
            ("http://localhost:2380", ""),
            ("http://[::1]:2380,unix://a:1", ""),
        ],
    )
    def test_set_member_local_addr_gate_picks_advertised_non_loopback_ip(self, urls: str, host: str) -> None:
        extra_flags = (
            f"--initial-advertise-peer-urls={urls}",
            f"--initial-cluster=default={urls.replace(',', ',default=')}",
        )
        assert config("--feature-gates=SetMemberLocalAddr=true", *extra_flags).peer_tls.local_host == host
        assert config(*extra_flags).peer_tls.local_host == ""

    def test_initial_corrupt_check_gate_is_set_by_flag_or_file(self) -> None:
        """Together with a progress notify interval, as kubeadm sets it."""
        arguments = ("--feature-gates=InitialCorruptCheck=true", "--watch-progress-notify-interval=5s")
        assert "InitialCorruptCheck" in config(*arguments).feature_gates
        file = {"f.yml": b"feature-gates: InitialCorruptCheck=true"}
        assert "InitialCorruptCheck" in config("--config-file=f.yml", files=file).feature_gates
        assert "InitialCorruptCheck" not in config().feature_gates

    def test_flags_without_effect_log_warnings(self) -> None:
        """S43."""
        result = run(
            "--max-snapshots=3",
            "--backend-batch-limit=5",
            "--raft-read-timeout=1s",
            "--v2-deprecation=gone",
            "--client-cert-file=c",
            "--client-key-file=k",
            "--feature-gates=FastLeaseKeepAlive=false",
            "--name=a",
        )
        assert isinstance(result, Start)
        assert [(note.level, next(iter(note.fields.values()))) for note in result.log_records[:7]] == [
            (Level.WARN, "--max-snapshots"),
            (Level.WARN, "--backend-batch-limit"),
            (Level.WARN, "--raft-read-timeout"),
            (Level.WARN, "--client-cert-file"),
            (Level.WARN, "--client-key-file"),
            (Level.WARN, "gone"),
            (Level.WARN, "FastLeaseKeepAlive"),
        ]


def test_logged_command_line_redacts_secrets() -> None:
    extra_flags = [
        "kvorum",
        "--discovery-password=p",
        "-discovery-user",
        "u:p",
        "--name=a",
        "--discovery-password",
        "p",
        "x",
    ]
    texts = ["kvorum", "--discovery-password=***", "-discovery-user", "***", "--name=a"]
    assert redact_argv(extra_flags) == [*texts, "--discovery-password", "***", "x"]


@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        ("proxy start", "`kvorum grpc-proxy start FLAGS`"),
        ("--name=a gateway start", "`kvorum gateway start FLAGS`"),
        ("start --name=a", "`kvorum FLAGS`"),
        ("cluster init", "`kvorumctl cluster`"),
    ],
)
def test_mistaken_command_names_the_right_one(line, remedy):
    assert remedy in error(*line.split())[1]
