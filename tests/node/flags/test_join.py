"""--join, --address and --cluster-secret."""

import pytest

from kvorum.node.flags import parse as parse_flags
from tests.node.flags.parsing import config, error, run


def urls(found):
    return [
        ",".join(map(str, listed))
        for listed in (
            *(found.listen_client_urls, found.advertise_client_urls),
            *(found.listen_peer_urls, found.initial_advertise_peer_urls),
        )
    ]


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("10.0.0.1", "10.0.0.1:2379 10.0.0.1:2379 10.0.0.1:2380 10.0.0.1:2380"),
        ("db.example:7000", "0.0.0.0:7000 db.example:7000 0.0.0.0:7001 db.example:7001"),
        ("fd00::1", "[fd00::1]:2379 [fd00::1]:2379 [fd00::1]:2380 [fd00::1]:2380"),
        ("[fd00::1]:7000", "[fd00::1]:7000 [fd00::1]:7000 [fd00::1]:7001 [fd00::1]:7001"),
    ],
)
def test_address_supplies_the_name_and_all_four_urls(address, expected):
    found = config(f"--address={address}", f"--join={address}")
    assert found.name == address and urls(found) == [f"http://{host}" for host in expected.split()]
    assert found.join.peer_urls == (urls(found)[3],) and found.initial_cluster == ()


def test_adopting_cluster_keeps_its_name_urls_and_certificates():
    flags = ("--name=infra0", "--peer-cert-file=c", "--peer-key-file=k", "--initial-cluster=infra0=https://old:1")
    result = run(*flags, "--initial-advertise-peer-urls=https://old:1", "--address=10.0.0.1", "--join=b, https://c:9")
    assert result.config.name == "infra0"
    assert urls(result.config)[1:] == ["http://10.0.0.1:2379", "https://10.0.0.1:2380", "https://old:1"]
    assert result.config.join.peer_urls == ("https://b:2380", "https://c:9")
    assert ("flag is ignored with --join", {"flag": "--initial-cluster"}) in [note[1:] for note in result.log_records]


def test_environment_and_file_give_the_same_settings_as_flags():
    expected = config("--address=a", "--join=a,b", "--cluster-secret=s")
    assert config(environ={"ETCD_ADDRESS": "a", "ETCD_JOIN": "a,b", "ETCD_CLUSTER_SECRET": "s"}) == expected
    assert config("--config-file=f", files={"f": b"address: a\njoin: [a, b]\ncluster-secret: s"}) == expected
    assert expected.client_tls.requires_client_cert and expected.peer_tls.requires_client_cert
    assert all(url.startswith("https:") for url in (*urls(expected), *expected.join.peer_urls))


def test_stray_address_variable_is_ignored_without_join_and_reported():
    environ = {"ETCD_ADDRESS": "http://10.0.0.1:2379"}
    assert config(environ=environ) == config()
    assert "variable is ignored without --join" in [record.msg for record in run(environ=environ).log_records]


def test_join_enables_the_periodic_corruption_check_unless_it_is_set():
    assert config("--address=a", "--join=a").corrupt_check_time_s == 3600
    assert config("--address=a", "--join=a", "--corrupt-check-time=0s").corrupt_check_time_s == 0


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ("--cluster-secret=s", "--cluster-secret requires --join"),
        ("--address=10.0.0.10", "--address requires --join"),
        ("--address=a --initial-cluster=default=http://localhost:2380", "--address requires --join"),
        ("--join=a", "--join requires --address"),
        ("--join=a --address=0.0.0.0", "at which others reach this member"),
        ("--join=a --address=http://a:1", "is not HOST or HOST:CLIENT_PORT"),
        ("--join=a:65535 --address=a", "is not HOST or HOST:CLIENT_PORT"),
        ("--join=a=b --address=a", "is not HOST or HOST:CLIENT_PORT"),
        ("--join=a --address=a --proxy=on", "--join is for members"),
        ("--join=a --address=a --cluster-secret=s --cert-file=c", "cannot be combined with --cert-file"),
        ("--join=a --address=a --cluster-secret=s --listen-peer-urls=http://0.0.0.0:1", "needs https URLs"),
    ],
)
def test_invalid_combination_is_rejected(flags, text):
    assert text in error(*flags.split())[1]


def test_misspelled_secret_key_stops_the_member():
    assert "did you mean cluster-secret" in error("--config-file=f", files={"f": b"cluster_secret: s"})[1]


@pytest.mark.parametrize(("interval", "warned"), [("1m", ["1 minute"]), ("6h", []), ("0", [])])
def test_short_repair_interval_is_logged_in_words(interval, warned):
    argv = ["kvorum", "--join=127.0.0.1", "--address=127.0.0.1", f"--repair-interval={interval}"]
    records = parse_flags(argv, {}, lambda _path: b"").log_records
    assert [record.fields["interval"] for record in records if "--repair-interval" in record.msg] == warned
