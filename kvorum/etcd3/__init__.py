"""A drop-in replacement for python-etcd3: use `from kvorum import etcd3` instead of `import etcd3`.

New code should use `kvorum.Client`; both work on the same keys. Locks have python-etcd3's format, so migrated and
unmigrated programs exclude each other.
"""

from kvorum.etcd3 import watch
from kvorum.etcd3.client import Etcd3Client, MultiEndpointEtcd3Client, client
from kvorum.etcd3.endpoints import Endpoint
from kvorum.etcd3.exceptions import Etcd3Exception
from kvorum.etcd3.leases import Lease
from kvorum.etcd3.locks import Lock
from kvorum.etcd3.members import Member
from kvorum.etcd3.transactions import Transactions
from kvorum.pb import rpc_pb2 as etcdrpc

__all__ = [
    "Endpoint",
    "Etcd3Client",
    "Etcd3Exception",
    "Lease",
    "Lock",
    "Member",
    "MultiEndpointEtcd3Client",
    "Transactions",
    "client",
    "etcdrpc",
    "watch",
]
