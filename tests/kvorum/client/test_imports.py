"""Importing the client: the packages it loads, and protobuf message names shared with other etcd clients."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.live, pytest.mark.slow]

IMPORTED_PACKAGES = {"google", "kvorum"}
"""Imported packages outside the standard library. protobuf is the only third-party one."""

LIST_IMPORTS = """
import sys
before = set(sys.modules)
from kvorum import AsyncClient, Client
tops = {name.partition(".")[0] for name in sys.modules if name not in before}
print(*sorted(tops - set(sys.stdlib_module_names)))
"""

REGISTER_OTHER_CLIENT = """
from google.protobuf import descriptor_pb2, descriptor_pool
for package, message in (("etcdserverpb", "RangeRequest"), ("mvccpb", "KeyValue"), ("authpb", "User")):
    file = descriptor_pb2.FileDescriptorProto(name=message + ".proto", package=package)
    file.message_type.add(name=message)
    descriptor_pool.Default().AddSerializedFile(file.SerializeToString())
"""

IMPORT_KVORUM = """
from kvorum import Client
from kvorum.pb import election_pb2, internal_pb2, lock_pb2, rpc_pb2
assert rpc_pb2.RangeRequest(key=b"a").SerializeToString() == b"\\n\\1a"
"""


def run(code):
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout


def test_client_import_loads_no_third_party_package_but_protobuf():
    found = {name for name in run(LIST_IMPORTS).split() if not name.startswith("_")}
    assert found == IMPORTED_PACKAGES


def test_importing_kvorum_does_not_import_asyncio():
    assert "asyncio" not in run("import sys, kvorum; print(*sys.modules)").split()


@pytest.mark.parametrize(
    "code",
    [REGISTER_OTHER_CLIENT + IMPORT_KVORUM, IMPORT_KVORUM + REGISTER_OTHER_CLIENT],
    ids=["others first", "ours first"],
)
def test_protobuf_names_do_not_clash_with_another_etcd_client(code):
    run(code)


def test_every_public_name_is_importable_from_kvorum():
    import kvorum

    names = [name for names in kvorum._MODULES.values() for name in names.split()]
    assert {*names, "API_VERSION"} == set(kvorum.__all__)
    assert len(set(names)) == len(names)
    assert all(getattr(kvorum, name).__name__ == name for name in names)
    assert set(names) <= set(dir(kvorum))
