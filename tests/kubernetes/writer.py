"""Runs in a pod: writes five keys a second, and prints each key once its write is acknowledged."""

import os
import sys
import time

from kvorum import TLS, Client, EtcdError

MAX_WRITES = 50_000


def main():
    tls = TLS(ca="/admin/ca.crt", certificate="/admin/tls.crt", key="/admin/tls.key")
    for _ in range(MAX_WRITES // 20):
        # A restore creates a cluster with another ID behind a new Service, so the client is replaced regularly.
        with Client(os.environ["KVORUMCTL_ENDPOINTS"], tls=tls, timeout=3) as client:
            for _ in range(20):
                time.sleep(0.2)
                key = f"written/{time.time_ns()}"
                try:
                    client.put(key, key)
                except EtcdError as error:
                    print(f"failed: {error}", file=sys.stderr, flush=True)
                    break
                print(key, flush=True)


if __name__ == "__main__":
    main()
