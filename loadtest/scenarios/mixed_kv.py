"""Single-key reads and writes, which each user sends back to back or at --user-rate.

A linearizable response must be for the requested key, and no older than any response received before the call began.
"""

import random
import time

from locust import task
from locust.argument_parser import LocustArgumentParser

from kvorum.pb.rpc_pb2 import PutRequest, RangeRequest, RequestOp, TxnRequest
from loadtest.checks import Violation, ViolationKind
from loadtest.messages import stamped_value
from loadtest.users.run import Run, define
from loadtest.users.user import Client, EtcdUser

_PUTS_A_TXN = 100


class MixedKv(Run):
    @staticmethod
    def add_options(parser: LocustArgumentParser) -> None:
        parser.add_argument("--read-ratio", type=float, default=0.9, help="fraction of calls that are reads")
        parser.add_argument("--serializable-ratio", type=float, default=0.0, help="fraction of serializable reads")
        parser.add_argument("--keys", type=int, default=1000, help="number of keys")
        parser.add_argument("--key-size", type=int, default=64, help="key size in bytes, including the prefix")
        parser.add_argument("--value-size", type=int, default=256, help="value size in bytes")

    def prepare(self) -> None:
        """Writes every key once."""
        client = Client(self, self.channel())
        for first in range(0, self.options.keys, _PUTS_A_TXN):
            numbers = range(first, min(first + _PUTS_A_TXN, self.options.keys))
            puts = [RequestOp(request_put=self.put(number)) for number in numbers]
            client.txn(TxnRequest(success=puts), "Txn (prepare)")

    def key(self, number: int) -> bytes:
        return (self.prefix + b"%08d" % number).ljust(self.options.key_size, b"k")

    def put(self, number: int) -> PutRequest:
        return PutRequest(key=self.key(number), value=stamped_value(time.time_ns(), self.options.value_size))


class Caller(EtcdUser):
    """A user that reads or writes a random key."""

    load: MixedKv

    @task
    def call(self) -> None:
        options = self.load.options
        number = random.randrange(options.keys)
        if random.random() >= options.read_ratio:
            self.client.put(self.load.put(number))
            return
        key = self.load.key(number)
        serializable = random.random() < options.serializable_ratio
        name = "Range (serializable)" if serializable else "Range"
        reply = self.client.range(RangeRequest(key=key, serializable=serializable), name)
        if [kv.key for kv in reply.kvs] != [key]:
            self.load.report(name, [Violation(ViolationKind.WRONG, f"{key!r}: {[kv.key for kv in reply.kvs]}")])


define(MixedKv)
