"""`from_env` reads kvorumctl's variables."""

import pytest

from kvorum import TLS, AsyncClient, Client
from kvorum.client.environment import client_arguments

FILES = {"ETCDCTL_CACERT": "ca", "ETCDCTL_CERT": "c", "ETCDCTL_KEY": "k"}


@pytest.mark.parametrize(
    ("environ", "overrides", "expected"),
    [
        ({"ETCDCTL_CACERT": "", "ETCDCTL_PASSWORD": "unused"}, {}, {}),
        (FILES | {"ETCDCTL_ENDPOINTS": "a:1, b:1,"}, {}, {"endpoints": ["a:1", "b:1"], "tls": TLS("ca", "c", "k")}),
        ({"ETCDCTL_ENDPOINTS": "a:1", "KVORUMCTL_ENDPOINTS": "b:1"}, {}, {"endpoints": ["b:1"]}),
        (FILES | {"ETCDCTL_ENDPOINTS": "a:1"}, {"endpoints": "b:1", "tls": None}, {"endpoints": "b:1"}),
        ({"ETCDCTL_INSECURE_TRANSPORT": "false"}, {}, {"tls": TLS()}),
        ({"ETCDCTL_USER": "u:p:q"}, {}, {"user": "u", "password": "p:q"}),
        ({"ETCDCTL_USER": "u:v", "ETCDCTL_PASSWORD": "p"}, {}, {"user": "u:v", "password": "p"}),
        ({"ETCDCTL_USER": "u"}, {"password": "p"}, {"user": "u", "password": "p"}),
        ({"ETCDCTL_USER": "u:p"}, {"token": "t"}, {"token": "t"}),
        ({"ETCDCTL_USER": "u", "ETCDCTL_AUTH_JWT_TOKEN": "t"}, {}, {"token": "t"}),
        (
            {"KVORUMCTL_KEYSPACE": "shop", "KVORUMCTL_KEYSPACE_USER": "u:p"},
            {},
            {"keyspace": "shop", "keyspace_user": "u", "keyspace_password": "p"},
        ),
    ],
)
def test_variables_become_arguments(environ, overrides, expected):
    arguments = client_arguments(environ, overrides)
    assert {name: value for name, value in arguments.items() if value is not None} == expected


@pytest.mark.parametrize("name", ["ETCDCTL_USER", "ETCDCTL_DISCOVERY_SRV", "ETCDCTL_INSECURE_TRANSPORT"])
def test_unusable_variable_is_named(name):
    with pytest.raises(ValueError, match=name):
        Client.from_env({name: "word"})


def test_both_clients_read_the_process_environment(monkeypatch):
    monkeypatch.setenv("KVORUMCTL_ENDPOINTS", "127.0.0.1:1")
    with Client.from_env() as client:
        assert client.endpoints == AsyncClient.from_env().endpoints == ("127.0.0.1:1",)
