"""Batches of puts to fill a store, and a runner for the jobs that copy it."""

import threading
from collections.abc import Callable

from kvorum.node.apply.host.host import Job
from kvorum.pb.rpc_pb2 import PutRequest
from tests.node.apply.entries import batch


def run_in_thread(name: str, work: Callable[[], None]) -> Job:
    thread = threading.Thread(target=work, name=name, daemon=True)
    thread.start()
    return thread


def puts(entry: int, count: int = 3, size: int = 100) -> bytes:
    requests = [PutRequest(key=b"k%d" % (i % 7), value=b"%d-%d " % (entry, i) * (size // 8)) for i in range(count)]
    return batch(*requests, first=entry * 1000)
