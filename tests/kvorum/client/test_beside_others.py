"""The client in a process with others: what it brings along, and message names that everybody uses."""

import subprocess
import sys

import pytest

BROUGHT = {"google", "kvorum"}
"""Packages beside the standard library. protobuf is the only one that is not ours."""

LIST = """
import sys
before = set(sys.modules)
from kvorum import AsyncClient, Client
tops = {name.partition(".")[0] for name in sys.modules if name not in before}
print(*sorted(tops - set(sys.stdlib_module_names)))
"""

OTHERS = """
from google.protobuf import descriptor_pb2, descriptor_pool
for package, message in (("etcdserverpb", "RangeRequest"), ("mvccpb", "KeyValue"), ("authpb", "User")):
    file = descriptor_pb2.FileDescriptorProto(name=message + ".proto", package=package)
    file.message_type.add(name=message)
    descriptor_pool.Default().AddSerializedFile(file.SerializeToString())
"""

OURS = """
from kvorum import Client
from kvorum.pb import election_pb2, internal_pb2, lock_pb2, rpc_pb2
assert rpc_pb2.RangeRequest(key=b"a").SerializeToString() == b"\\n\\1a"
"""


def run(code):
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_what_an_import_brings_along():
    found = {name for name in run(LIST).split() if not name.startswith("_")}
    assert found == BROUGHT


def test_no_server_package_comes_with_the_package_itself():
    assert "asyncio" not in run("import sys, kvorum; print(*sys.modules)").split()


@pytest.mark.parametrize("code", [OTHERS + OURS, OURS + OTHERS], ids=["others first", "ours first"])
def test_another_client_has_messages_of_the_same_names(code):
    run(code)


def test_every_name_that_users_import_is_there():
    import kvorum

    names = [name for names in kvorum._MODULES.values() for name in names.split()]
    assert {*names, "API_VERSION"} == set(kvorum.__all__)
    assert len(set(names)) == len(names)
    assert all(getattr(kvorum, name).__name__ == name for name in names)
    assert set(names) <= set(dir(kvorum))
