"""The proxy's --address, --join and --credentials."""

import pytest

from kvorum.base.upstream.endpoints import Endpoint
from kvorum.base.wire.tls import UnusableFile
from kvorum.proxy.settings.tls import listen_context, upstream_context
from tests.identities.site import Site
from tests.proxy.command_line import config_of, start, started_configs

__all__ = ["started_configs"]  # fixtures


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    site = Site(tmp_path)
    site.issue("proxy0", "--proxy --host 10.0.0.20")
    return site


def test_three_flags_configure_a_proxy_with_mtls_on_both_sides(site, started_configs):
    config = config_of(started_configs, "--address=10.0.0.20", "--join=10.0.0.10,[::1]:99", "--credentials=proxy0/")
    assert (config.listen_addr, config.advertise_client_url) == ("10.0.0.20:23790",) * 2
    assert config.endpoints == (Endpoint("10.0.0.10:2379", True), Endpoint("[::1]:99", True))
    assert config.endpoints_auto_sync_interval_s and config.serve_keyspaces and not config.operator_user
    assert listen_context(config.listen_tls).cert_store_stats()["x509_ca"] == 2
    assert upstream_context(config.upstream_tls).cert_store_stats()["x509_ca"] == 1


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ("--credentials=", "--credentials must not be empty"),
        ("--credentials=missing", "cannot read missing"),
        ("--credentials=.", "exactly one NAME.key, but has none"),
        ("--credentials=proxy0 --cacert=ca", "--credentials and --cacert cannot be used together"),
        ("--credentials=proxy0 --trusted-ca-file=", "--credentials and --trusted-ca-file cannot"),
        ("--credentials=proxy0 --cert-file=", "neither may be empty"),
        ("--credentials=proxy0 --serve-keyspaces=false", "cannot be used together"),
        ("--credentials=proxy0 --endpoints=http://a:1", "requires members with TLS"),
        ("--join=a --endpoints=b:1", "--join and --endpoints cannot be used together"),
        ("--join=https://a:1", "is not HOST or HOST:PORT"),
        ("--address=0.0.0.0", "at which clients reach this proxy"),
    ],
)
def test_conflicting_or_empty_flag_is_rejected(site, started_configs, capsys, flags, text):
    assert start(*flags.split()) == 1
    assert text in capsys.readouterr().err and not started_configs


@pytest.mark.parametrize("options", ["", "--host 10.0.0.20"])
def test_unmarked_certificate_is_no_credential(site, started_configs, options):
    site.issue("other", options)
    with pytest.raises(UnusableFile, match="not marked as a proxy's"):
        upstream_context(config_of(started_configs, "--credentials=other").upstream_tls)


@pytest.mark.parametrize(
    "save",
    [
        lambda data: data.replace(b"\n", b"\r\n"),
        lambda data: b"\xef\xbb\xbf" + data,
        lambda data: b"Subject: a comment\n" + data.rstrip(),
    ],
    ids=["CRLF", "BOM", "comment"],
)
def test_files_work_as_editors_save_them(site, started_configs, save):
    for path in (site.directory / "proxy0").iterdir():
        path.write_bytes(save(path.read_bytes()))
    config = config_of(started_configs, "--credentials=proxy0")
    assert listen_context(config.listen_tls).cert_store_stats()["x509_ca"] == 2
    assert upstream_context(config.upstream_tls).cert_store_stats()["x509_ca"] == 1
